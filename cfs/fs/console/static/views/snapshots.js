// Snapshots: take, delete, browse and restore.

import { action, checkbox, field } from "../actions.js";
import { get } from "../api.js";
import { link } from "../location.js";
import { breadcrumbs, card, code, empty, fileName, listing, note, searchBox, table, time } from "../widgets.js";

export const title = "Snapshots";
export const role = "operator";

export const load = ({ name, top, path = top, search, volume }) =>
  name ? get("/snapshots/files", { name, path, search }) : get("/snapshots", { volume });

const take = (volume) =>
  action("Take snapshot", {
    title: "Take a snapshot", path: "/snapshots", body: (values) => values, primary: true,
    text: "A snapshot is a read-only view of a directory tree. It takes space only as files change.",
    fields: () => [
      field("Name", "name", { value: new Date().toISOString().slice(0, 19).replaceAll(":", "") }),
      field("Directory", "path", { value: volume ? `/.volumes/${volume}` : "/", pattern: "/.*" }),
    ],
    done: () => "Snapshot taken",
  });

const remove = ({ name, volume }) =>
  action("Delete", {
    title: `Delete the snapshot ${name}?`, path: "/snapshots/delete", body: { name, volume },
    text: "File versions that only this snapshot holds are lost permanently.",
    role: "administrator", danger: true, done: () => "Snapshot deleted",
  });

const restore = (label, name, path, type) =>
  action(label, {
    title: `Restore ${path}?`, path: "/snapshots/restore", danger: true,
    text: `Changes made to it since the snapshot ${name} are overwritten.`,
    confirm: /^\/(\.volumes\/[^/]+)?$/.test(path) && "everything",
    fields: () => type === "directory" && checkbox("Also delete files created since", "remove"),
    body: (values) => ({ name, path, keep_new: !values.remove }),
    done: (job) => `Job ${job.id} is restoring ${path}`,
  });

function browser(data, parameters, writable) {
  const { name, top = "/", path = top } = parameters;
  const hrefOf = (to) => link("snapshots", { name, top, path: to });
  return card(breadcrumbs(name, top, path, hrefOf),
    listing(data, path, hrefOf, (to, type) => writable && restore("Restore", name, to, type)),
    searchBox("snapshots", parameters),
    writable && restore("Restore directory", name, path, "directory"));
}

export function render({ status, data, parameters }) {
  if (parameters.name) return browser(data, parameters, !status.primary);
  const { volume } = parameters;
  const option = volume ? ` --volume ${volume}` : "";
  return [
    card(volume ? `Snapshots of the volume ${volume}` : "All snapshots", table(data.snapshots, {
      Name: ({ name, path }) => fileName("snapshots", name, link("snapshots", { name, top: path })),
      Directory: (snapshot) => snapshot.path,
      Taken: (snapshot) => time(snapshot.created_ms),
      Schedule: (s) => (s.schedule || "manual") + (s.local ? ", this site only" : ""),
      Actions: remove,
    }, empty("snapshots", "No snapshots")), take(volume)),
    card("Schedules", table(data.schedules, {
      Directory: (schedule) => fileName("directory", schedule.path),
      Keeps: ({ keep }) => Object.entries(keep).map(([period, n]) => `${n} ${period}`).join(", "),
    }, note("Add one with ", code(`cfs snapshot schedule --keep hourly=24,daily=7${option}`)))),
  ];
}
