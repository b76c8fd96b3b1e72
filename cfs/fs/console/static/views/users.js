// S3 users, their groups, and the policies that are attached to both.

import { action, checkbox, field, inform, select, textArea } from "../actions.js";
import { get } from "../api.js";
import { h } from "../dom.js";
import { count, indented, words } from "../format.js";
import { link } from "../location.js";
import { card, empty, jsonDocument, note, searchBox, table, tabs, tags, volumePicker } from "../widgets.js";
import { createFor } from "./keys.js";

export const title = "S3 users";
export const role = "administrator";
export const everyS = 10;
export const load = async ({ volume }) =>
  Object.assign(...(await Promise.all([get("/users", { volume }), get("/volumes")])));

const TABS = { "": "Users", groups: "Groups", policies: "Policies" };
const DELAY = "This takes six seconds.";
const EXAMPLE = JSON.stringify({
  Version: "2012-10-17",
  Statement: [{
    Effect: "Allow", Action: ["s3:ListBucket", "s3:GetObject"], Resource: ["arn:aws:s3:::BUCKET", "arn:aws:s3:::BUCKET/*"],
  }],
}, null, 2);

/** An action in the shown volume. `body` builds the rest of its request from the values of the form. */
const change = (at, label, path, body, details) =>
  at.writable && action(label, { path, role, body: (values) => ({ volume: at.volume, ...body(values) }), ...details });

/** Checkboxes for `rows`, whose names `chosen` then finds among the values of the form. */
const choices = (legend, kind, rows) =>
  rows.length > 0 && h("fieldset", h("legend", legend), h("div.choices", rows.map(({ name }) => checkbox(name, `${kind}:${name}`))));
const chosen = (kind, values) =>
  Object.keys(values).filter((key) => key.startsWith(`${kind}:`)).map((key) => key.slice(kind.length + 1));

const named = (row, ...notes) => [
  h("strong", row.name), row.enabled === false && [" ", h("span.badge.warning", "disabled")],
  note([...notes, row.imported && "from MinIO"].filter(Boolean).join(" · ")),
];

/** Tags for `names`, each with the action that `remove` returns, and then the action `add`. */
const removable = (names, remove, add) =>
  h("div.tags", names.map((name) => h("span.tag", name, remove(name))), add);

/** The policies of a user or a group; `kind` says which. */
function policiesOf(at, kind, { name, policies }) {
  const others = at.policies.filter((policy) => !policies.includes(policy.name));
  const detach = (policy) =>
    change(at, `Detach ${policy}`, "/policies/detach", () => ({ [kind]: name, policies: [policy] }), {
      title: `Detach ${policy} from ${name}?`, text: `Its grants and its denials end. ${DELAY}`,
      symbol: "close", submit: "Detach", danger: true,
    });
  return removable(policies, detach, others.length > 0 &&
    change(at, "Attach a policy", "/policies/attach", ({ policy }) => ({ [kind]: name, policies: [policy] }), {
      title: `Attach a policy to ${name}`, text: DELAY, symbol: "add", submit: "Attach",
      fields: () => select("Policy", "policy", Object.fromEntries(others.map((policy) => [policy.name, policy.name]))),
    }));
}

const leave = (at, label, group, user) =>
  change(at, label, "/groups/remove", () => ({ name: group, users: [user] }), {
    title: `Remove ${user} from ${group}?`, text: `The group's policies no longer apply to this user. ${DELAY}`,
    symbol: "close", submit: "Remove", danger: true,
  });

function toggle(at, path, { name, enabled }, effect) {
  const verb = enabled ? "Disable" : "Enable";
  return change(at, verb, path, () => ({ name, enabled: !enabled }), {
    title: `${verb} ${name}?`, text: `${enabled ? effect : ""} ${DELAY}`, danger: enabled,
  });
}

const remove = (at, path, { name }, text) =>
  change(at, "Remove", path, () => ({ name }), { title: `Remove ${name}?`, text, danger: true });

// Users

const createUser = (at) =>
  change(at, "Create user", "/users",
    (values) => ({ name: values.name, policies: chosen("policy", values), groups: chosen("group", values) }), {
      title: "Create an S3 user", primary: true, done: () => "User created; now create a key for it",
      text: "The user has the rights of its policies and of those of its groups. It signs in with a key.",
      fields: () => [field("Name", "name"), choices("Policies", "policy", at.policies), choices("Groups", "group", at.groups)],
    });

function groupsOf(at, user) {
  const others = at.groups.filter((group) => !user.groups.includes(group.name));
  return removable(user.groups, (group) => leave(at, `Leave ${group}`, group, user.name), others.length > 0 &&
    change(at, "Add to a group", "/groups", ({ group }) => ({ name: group, users: [user.name] }), {
      title: `Add ${user.name} to a group`, text: DELAY, symbol: "add", submit: "Add",
      fields: () => select("Group", "group", Object.fromEntries(others.map((group) => [group.name, group.name]))),
    }));
}

const users = (at) => ({
  rows: at.users, create: createUser(at),
  otherwise: empty("users", "No users", "A user gets its rights from policies, as in MinIO or AWS IAM."),
  columns: {
    User: (user) => named(user, `uid ${user.uid}`),
    Policies: (user) => policiesOf(at, "user", user),
    Groups: (user) => groupsOf(at, user),
    Keys: (user) => h("a", { href: link("keys", { search: user.name }) }, count(user.keys.length, "key")),
    Actions: (user) => [
      at.writable && createFor(user.name, at.volume),
      toggle(at, "/users/enabled", user, "Its keys and sessions stop working."),
      remove(at, "/users/remove", user, `Its keys, sessions and links end. Its files stay. ${DELAY}`),
    ],
  },
});

// Groups

const members = (at, group) =>
  removable(group.users, (user) => leave(at, `Remove ${user}`, group.name, user),
    change(at, "Add members", "/groups", (values) => ({ name: group.name, users: words(values.users) }), {
      title: `Add members to ${group.name}`, text: DELAY, symbol: "add", submit: "Add",
      fields: () => field("User names", "users"),
    }));

const groups = (at) => ({
  rows: at.groups, otherwise: empty("users", "No groups", "The policies of a group apply to all its members."),
  create: change(at, "Create group", "/groups", (values) => ({ name: values.name, users: words(values.users) }), {
    title: "Create a group", primary: true, text: "Attach its policies afterwards.", done: () => "Group created",
    fields: () => [field("Name", "name"), field("User names", "users", { required: false })],
  }),
  columns: {
    Group: (group) => named(group),
    Policies: (group) => policiesOf(at, "group", group),
    Members: (group) => members(at, group),
    Actions: (group) => [
      toggle(at, "/groups/enabled", group, "The keys of all its members stop working."),
      group.users.length === 0 && remove(at, "/groups/remove", group, "It has no members."),
    ],
  },
});

// Policies

const save = (at, label, policy) =>
  change(at, label, "/policies", (values) => ({ name: policy?.name ?? values.name, document: values.document }), {
    title: policy ? `Edit the policy ${policy.name}` : "Create a policy", primary: !policy, submit: "Save",
    text: policy ? `The change applies to all its users and groups. ${DELAY}` : "This replaces a policy of the same name.",
    fields: () => [!policy && field("Name", "name"), textArea("JSON", "document", policy ? indented(policy.document) : EXAMPLE)],
    done: () => "Policy saved",
  });

const policies = (at) => ({
  rows: at.policies, create: save(at, "Create policy"),
  columns: {
    Policy: (policy) => named(policy, policy.built_in && "built in"),
    Users: (policy) => tags(policy.users),
    Groups: (policy) => tags(policy.groups),
    Actions: (policy) => [
      h("button", { type: "button", onclick: () => inform(policy.name, jsonDocument(policy.document)) }, "Show"),
      !policy.built_in && [
        save(at, "Edit", policy),
        policy.users.length + policy.groups.length === 0 && remove(at, "/policies/remove", policy, "It is attached to nobody."),
      ],
    ],
  },
});

export function render({ status, data, parameters }) {
  const { volume, search = "" } = parameters;
  const show = Object.hasOwn(TABS, parameters.show) ? parameters.show : "";
  const { rows, columns, otherwise, create } = { "": users, groups, policies }[show]({ ...data, volume, writable: !status.primary });
  const matches = rows.filter(({ name }) => name.toLowerCase().includes(search.toLowerCase()));
  return card(`All ${TABS[show].toLowerCase()}`, [
    tabs(TABS, show, (id) => link("users", { volume, show: id }), searchBox("users", parameters)),
    table(matches, columns, rows.length ? empty("users", "Nothing matches") : otherwise),
  ], volumePicker("users", data.volumes, volume), create);
}
