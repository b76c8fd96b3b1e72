// The trash: search and restore deleted files.

import { action, field } from "../actions.js";
import { get } from "../api.js";
import { count, duration, number, size } from "../format.js";
import { card, empty, fileName, note, searchBox, table, time } from "../widgets.js";

export const title = "Trash";
export const role = "operator";
export const load = ({ search, volume }) => get("/trash", { search, volume });
const DAY_S = 86_400;
const atLeast = ({ partial }) => (partial ? "≥ " : "");

const restore = ({ path }) =>
  action("Restore", {
    title: `Restore ${path}?`, path: "/trash/restore", body: { path },
    text: "It returns to where it was, with its owner and permissions. Nothing is overwritten.",
    done: ({ restored, hidden }) =>
      `Restored ${count(restored, "entry", "entries")}` +
      (hidden ? `; ${count(hidden, "S3 version or hidden object stays", "S3 versions or hidden objects stay")} in the trash` : ""),
  });

const retention = (keepS) =>
  action("Set retention", {
    title: "Set the retention of the trash", path: "/trash/retention", role: "administrator",
    text: "Files deleted longer ago are purged permanently. 0 disables the trash.",
    danger: keepS > 0,
    fields: () =>
      field("Days", "days", { type: "number", min: 0, max: 3650, step: "any", value: keepS / DAY_S || 7 }),
    body: ({ days }) => ({ keep_s: Math.round(days * DAY_S) }),
  });

function heading(keepS, volume) {
  if (!keepS) return "The trash is disabled";
  return `Deleted files${volume ? ` of the volume ${volume}` : ""} are kept for ${duration(keepS)}`;
}

export const render = ({ data, parameters }) =>
  card(heading(data.keep_s, parameters.volume), [
    table(data.entries, {
      Path: (entry) => fileName(entry.type, entry.path),
      Deleted: (entry) => time(entry.removed_ms),
      ">Entries": (entry) => entry.type === "directory" && atLeast(entry) + number(entry.entries),
      ">Size": (entry) => atLeast(entry) + size(entry.size),
      Actions: restore,
    }, empty("trash", parameters.search || data.truncated ? "Nothing matches" : "The trash is empty")),
    data.truncated && note("These are the latest deletions. Search for a full path to find an older one."),
  ], searchBox("trash", parameters), !parameters.volume && retention(data.keep_s));
