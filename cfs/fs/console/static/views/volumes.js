// Volumes: their usage and limits, and their files.

import { action, copyable, field, inform } from "../actions.js";
import { get, may } from "../api.js";
import { h } from "../dom.js";
import { number, size } from "../format.js";
import { link } from "../location.js";
import {
  badge, breadcrumbs, card, code, empty, fileName, fullness, listing, note, searchBox, table,
} from "../widgets.js";

export const title = "Volumes";
export const everyS = 10;
export const load = ({ path, search }) => (path ? get("/files", { path, search }) : get("/volumes"));

const ROWS_MAX = 200;
const [MIB, GIB] = [2 ** 20, 2 ** 30];
// By the field of a request: its label, its field in a listing, and the unit of the form.
const LIMITS = {
  bytes: ["Quota in GiB", "bytes_max", GIB],
  inodes: ["Files, directories and links", "inodes_max", 1],
  stored_bytes: ["Raw space in GiB", "stored_bytes_max", GIB],
  operations_per_s: ["Operations a second", "operations_per_s", 1],
  bytes_per_s: ["Bandwidth in MiB/s", "bytes_per_s", MIB],
};

const limitFields = (volume) =>
  Object.entries(LIMITS).map(([name, [label, shown, unit]]) =>
    field(label, name, {
      type: "number", min: 1 / unit, step: unit > 1 ? "any" : 1, required: false,
      placeholder: name === "stored_bytes" ? "Follows the quota" : "No limit",
      value: volume[shown] && volume[shown] / unit,
    }));

/** The limits that the form changes. An empty field is 0, which removes a limit. */
const changed = (volume, values) =>
  Object.fromEntries(Object.entries(LIMITS)
    .map(([name, [, shown, unit]]) => [name, Math.round(values[name] * unit), volume[shown] ?? 0])
    .filter(([, wanted, before]) => wanted !== before));

const create = () =>
  action("Create volume", {
    title: "Create a volume", path: "/volumes", role: "administrator", primary: true,
    text: "A volume is an empty tree with its own keys. Its tenants reach nothing else.",
    fields: () => [field("Name", "name", { maxlength: 63 }), limitFields({})],
    body: (values) => ({ name: values.name, ...changed({}, values) }),
    done: () => "Volume created",
  });

const setLimits = (volume) =>
  action("Set limits", {
    title: `Set the limits of ${volume.name}`, path: "/volumes/limits", role: "administrator",
    text: "A limit below the current usage blocks growth, but deletes nothing.",
    fields: () => limitFields(volume),
    body: (values) => ({ name: volume.name, ...changed(volume, values) }),
    done: () => "Limits set",
  });

function addClient({ name }) {
  const onclick = () => inform(`Add a client to ${name}`,
    h("p", "The console gives out no join tokens. Run this as an administrator:"),
    copyable(code(`cfs node token --volume ${name}`)));
  return may("administrator") && h("button", { onclick }, "Add client");
}

const used = (amount, limit, format) =>
  limit === null ? format(amount)
    : h("div", `${format(amount)} of ${format(limit)}`, fullness(amount / limit));

const loadLimits = (volume) => [
  volume.operations_per_s && `${number(volume.operations_per_s)} operations/s`,
  volume.bytes_per_s && `${size(volume.bytes_per_s)}/s`,
].filter(Boolean).join(", ") || "–";

function name({ name: volume, path, state, storage_class }) {
  const browsable = may("operator") && state === "ready";
  return [
    fileName("volumes", volume, browsable && link("volumes", { top: path, path })),
    state !== "ready" && badge(state),
    storage_class !== "default" && note(`class ${storage_class}`),
  ];
}

function browser(data, parameters) {
  const { path, top = path } = parameters;
  const volume = top.split("/").at(-1);
  const hrefOf = (to) => link("volumes", { top, path: to });
  const button = (label, view, values) => h("a.button", { href: link(view, values) }, label);
  return card(breadcrumbs(volume, top, path, hrefOf), listing(data, path, hrefOf),
    searchBox("volumes", parameters), button("Snapshots", "snapshots", { volume }),
    button("Trash", "trash", { volume }), button("Top consumers", "usage", { path }));
}

export function render({ status, data, parameters }) {
  if (parameters.path) return browser(data, parameters);
  const writable = !status.primary;
  const matches = data.volumes.filter((volume) => volume.name.includes(parameters.search ?? ""));
  return card("All volumes", [
    table(matches.slice(0, ROWS_MAX), {
      Volume: name,
      Used: (volume) => used(volume.bytes, volume.bytes_max, size),
      Inodes: (volume) => used(volume.inodes, volume.inodes_max, number),
      "Raw space": (volume) => used(volume.stored_bytes, volume.stored_bytes_allowed, size),
      "Load limits": loadLimits,
      ">Clients": (volume) => number(volume.clients),
      Actions: (volume) => volume.state === "ready" && [writable && setLimits(volume), addClient(volume)],
    }, data.volumes.length ? empty("volumes", "Nothing matches")
      : empty("volumes", "No volumes", "All data is in the volume ", code("default"), ".")),
    matches.length > ROWS_MAX && note(`These are ${ROWS_MAX} of ${number(matches.length)}. Search for a name.`),
  ], searchBox("volumes", parameters), writable && create());
}
