// S3 access keys.

import { action, copyable, field, inform, select } from "../actions.js";
import { get } from "../api.js";
import { h } from "../dom.js";
import { dateTime } from "../format.js";
import { card, code, empty, note, searchBox, table } from "../widgets.js";

export const title = "S3 keys";
export const role = "administrator";
export const everyS = 10;
export const load = async () => Object.assign(...(await Promise.all([get("/keys"), get("/volumes")])));

const names = (text) => text.split(/[\s,]+/).filter(Boolean);

function create(volumes) {
  const choices = Object.fromEntries(["default", ...volumes.map(({ name }) => name)].map((name) => [name, name]));
  return action("Create key", {
    title: "Create an S3 key", path: "/keys", role, primary: true,
    text: "A key has the file permissions of its user, in S3 and in this console. Name buckets to limit it to those.",
    fields: () => [
      field("User name or uid", "user"),
      volumes.length > 0 && select("Volume", "volume", choices),
      h("div.fields",
        field("Buckets to read", "read", { required: false, placeholder: "No limit" }),
        field("Buckets to read and write", "write", { required: false, placeholder: "No limit" })),
    ],
    body: ({ read, write, ...rest }) => ({ ...rest, read: names(read), write: names(write) }),
    done({ access, secret }) {
      inform("Copy the key now", h("p", "The secret cannot be shown again."),
        h("h3", "Access key"), copyable(code(access)), h("h3", "Secret key"), copyable(code(secret)));
      return "Key created";
    },
  });
}

const remove = ({ access, user }) =>
  action("Remove", {
    title: `Remove this key of ${user}?`, path: "/keys/remove", body: { access }, role, danger: true,
    text: "Its programs, console sessions and links stop working. This takes six seconds.",
    done: () => "Key removed",
  });

const grants = (key) =>
  Object.keys(key.grants).length === 0 ? "All that the user may use"
    : h("div.tags", Object.entries(key.grants).map(([bucket, right]) => h("span.tag", `${bucket}: ${right}`)));

export function render({ status, data: { keys, volumes }, parameters }) {
  const search = parameters.search?.toLowerCase() ?? "";
  const matches = keys.filter((key) => `${key.access} ${key.user}`.toLowerCase().includes(search));
  return card("All keys", table(matches.toReversed(), {
    User: ({ user, uid }) => [h("strong", user), user !== String(uid) && note(`uid ${uid}`)],
    "Access key": (key) => code(key.access),
    ...(volumes.length > 0 && { Volume: (key) => key.volume }),
    Buckets: grants,
    Created: (key) => dateTime(key.created_ms),
    Actions: (key) => !status.primary && remove(key),
  }, keys.length ? empty("keys", "Nothing matches") : empty("keys", "No keys", "Programs and users need one to reach buckets.")),
  searchBox("keys", parameters), !status.primary && create(volumes));
}
