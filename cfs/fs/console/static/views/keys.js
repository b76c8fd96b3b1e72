// S3 access keys.

import { action, copyable, field, inform, select, textArea } from "../actions.js";
import { get } from "../api.js";
import { h } from "../dom.js";
import { dateTime, indented, words } from "../format.js";
import { card, code, empty, note, searchBox, table, tags } from "../widgets.js";

export const title = "S3 keys";
export const role = "administrator";
export const everyS = 10;
export const load = async () => Object.assign(...(await Promise.all([get("/keys"), get("/volumes")])));

const DAY_S = 86_400;
const lifetime = () => field("Expires after days", "days", { type: "number", min: 1, required: false, placeholder: "Never" });

function showSecret({ access, secret }) {
  inform("Copy the key now", h("p", "The secret cannot be shown again."),
    h("h3", "Access key"), copyable(code(access)), h("h3", "Secret key"), copyable(code(secret)));
  return "Key created";
}

/** The action that creates a key for an S3 user. */
export const createFor = (user, volume) =>
  action("Create key", {
    title: `Create a key for ${user}`, path: "/keys", role, done: showSecret, fields: lifetime,
    text: "The key has the rights of its user, and ends with it.",
    body: ({ days }) => ({ user, volume, ...(days && { valid_s: days * DAY_S }) }),
  });

function create(volumes) {
  const choices = Object.fromEntries(["default", ...volumes.map(({ name }) => name)].map((name) => [name, name]));
  return action("Create key", {
    title: "Create an S3 key", path: "/keys", role, primary: true,
    text: "A key has the rights of its user, in S3 and in this console. Name buckets to limit it to those.",
    fields: () => [
      field("S3 user, local user or uid", "user"),
      volumes.length > 0 && select("Volume", "volume", choices),
      h("div.fields",
        field("Buckets to read", "read", { required: false, placeholder: "No limit" }),
        field("Buckets to read and write", "write", { required: false, placeholder: "No limit" })),
      lifetime(),
    ],
    body: ({ read, write, days, ...rest }) =>
      ({ ...rest, read: words(read), write: words(write), ...(days && { valid_s: days * DAY_S }) }),
    done: showSecret,
  });
}

const remove = ({ access, user }) =>
  action("Remove", {
    title: `Remove this key of ${user}?`, path: "/keys/remove", body: { access }, role, danger: true,
    text: "Its programs, console sessions and links stop working. This takes six seconds.",
    done: () => "Key removed",
  });

const limit = ({ access, user, policy }) =>
  action("Policy", {
    title: `Limit this key of ${user}`, path: "/keys/settings", role, submit: "Save",
    text: "Every request of the key must also pass this policy. Empty text removes it. This takes six seconds.",
    fields: () => textArea("JSON", "policy", indented(policy)),
    body: (values) => ({ access, policy: values.policy.trim() }),
  });

function toggle({ access, user, enabled }) {
  const verb = enabled ? "Disable" : "Enable";
  return action(verb, {
    title: `${verb} this key of ${user}?`, path: "/keys/settings", body: { access, enabled: !enabled }, role, danger: enabled,
    text: "This takes six seconds.",
  });
}

function limits(key) {
  const all = [...Object.entries(key.grants).map(([bucket, right]) => `${bucket}: ${right}`), key.policy && "policy"].filter(Boolean);
  return all.length ? tags(all) : "None";
}

const state = ({ enabled, expires_ms: ms }) =>
  !enabled ? h("span.badge.warning", "disabled") : ms > 0 && note(`${ms < Date.now() ? "expired" : "expires"} ${dateTime(ms)}`);

export function render({ status, data: { keys, volumes }, parameters }) {
  const search = parameters.search?.toLowerCase() ?? "";
  const matches = keys.filter((key) => `${key.access} ${key.user}`.toLowerCase().includes(search));
  return card("All keys", table(matches.toReversed(), {
    User: ({ user, uid }) => [h("strong", user), user !== String(uid) && note(`uid ${uid}`)],
    "Access key": (key) => h("div", h("p", code(key.access)), state(key)),
    ...(volumes.length > 0 && { Volume: (key) => key.volume }),
    Limits: limits,
    Created: (key) => dateTime(key.created_ms),
    Actions: (key) => !status.primary && [limit(key), toggle(key), remove(key)],
  }, keys.length ? empty("keys", "Nothing matches") : empty("keys", "No keys", "Programs and users need one to reach buckets.")),
  searchBox("keys", parameters), !status.primary && create(volumes));
}
