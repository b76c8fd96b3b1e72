// The file browser: a user's buckets, their folders, and the earlier files of a folder.
//
// The parameter `show` selects the versions, the snapshots or the trash instead of the files.

import { action, button, copyable, field, inform, select, toast } from "../actions.js";
import { get, may, post, put, session } from "../api.js";
import { countUsage, objectsOf, sizeOf } from "../bucket_usage.js";
import { h } from "../dom.js";
import { count, dateTime, duration, sentence, size } from "../format.js";
import { link } from "../location.js";
import { forAll, upload } from "../tasks.js";
import {
  badge, card, code, empty, failure, fileName, icon, note, pager, searchBox, table, tabs, time, volumePicker,
} from "../widgets.js";

export const title = "Files";
export const role = "user";
const TABS = { "": "Files", versions: "Versions", snapshots: "Snapshots", trash: "Trash" };
const ROUTES = { versions: "/objects/versions", trash: "/objects/trash" };
const LINK_TIMES = { 600: "10 minutes", 3600: "1 hour", 28_800: "8 hours", 86_400: "1 day", 604_800: "7 days" };
const LINK_S_MAX = 604_800;
const DOWNLOAD_S = 60;
const SLACK_S = 10; // for a request to arrive while its link can still last as long as it asks
const NEXT_DOWNLOAD_MS = 300; // browsers drop downloads that start at once

let linksEndMs = 0; // by the browser's clock, which may differ from the cluster's
let selection = { data: null, paths: new Set() }; // of the listing `data`

export async function load({ volume, bucket, folder = "", search = "", from: after, show, snapshot }) {
  const page = { volume, bucket, prefix: folder + search, after };
  if (!bucket) {
    const replies = [get("/objects/buckets", page), may("administrator") && get("/volumes")];
    const data = Object.assign(...(await Promise.all(replies)));
    countUsage(volume, data.entries.map(({ path }) => path));
    return data;
  }
  const askedMs = Date.now();
  const { valid_s_max: longest } = await get("/objects/link");
  linksEndMs = longest === LINK_S_MAX ? Infinity : askedMs + 1000 * longest;
  const reply = show === "snapshots" && !snapshot
    ? get("/objects/snapshots", { volume, bucket, prefix: folder })
    : get(ROUTES[show] ?? "/objects", { ...page, snapshot });
  // A user may be allowed to write to a folder, or to enter one below it, but not to list it.
  return reply.catch((error) => (error.status < 500 ? { error } : Promise.reject(error)));
}

/** S3 shows a byte that is not UTF-8 as a private character; `visible` escapes a surrogate. */
const readable = (path) =>
  path.replace(/[\uef80-\uefff]/g, (raw) => String.fromCharCode(raw.charCodeAt(0) - 0xef00 + 0xdc00));
const urlOf = ({ path }) => new URL(`.${path}`, location.href).href;
const isFolder = (path) => path.endsWith("/");
const place = ({ volume, bucket }) => ({ volume, bucket });
const folderLink = ({ volume, bucket, show, snapshot }, folder) =>
  link("files", { volume, bucket, folder, show, snapshot });

// Actions

/** The longest time for which a link that is made now can work. */
const longestLink = () => Math.max(1, Math.floor((linksEndMs - Date.now()) / 1000) - SLACK_S);

async function startDownloads(at, files) {
  for (const { path, version } of files) {
    await post("/objects/link", { ...place(at), path, version, valid_s: Math.min(DOWNLOAD_S, longestLink()) }).then(
      (reply) => h("a", { href: urlOf(reply), download: "" }).click(),
      (error) => toast(sentence(error.message)),
    );
    await new Promise((resolve) => setTimeout(resolve, NEXT_DOWNLOAD_MS));
  }
}

const download = (at, file) => button("Download", () => startDownloads(at, [file]), { symbol: "download" });

/** The usual lifetimes that a link can reach, and the longest if that is shorter than one of them. */
function linkTimes() {
  const longest = longestLink();
  const fitting = Object.entries(LINK_TIMES).filter(([seconds]) => seconds <= longest);
  const isCut = fitting.length < Object.keys(LINK_TIMES).length;
  return Object.fromEntries([...fitting, ...(isCut ? [[longest, `As long as possible (${duration(longest)})`]] : [])]);
}

function share(at, { path }) {
  const { token, provider } = session.current;
  return action("Share", {
    title: `Share ${readable(path)}`, path: "/objects/link", role, symbol: "share", submit: "Create link",
    text: `Anybody who has the link can download the file. It ends early if ${
      token || provider ? "you sign out. For a longer time, sign in with an S3 key" : "your key is removed"}.`,
    fields: () => select("Valid for", "valid_s", linkTimes(), 3600),
    body: ({ valid_s }) => ({ ...place(at), path, valid_s: Math.min(Number(valid_s), longestLink()) }),
    done(reply) {
      inform("Copy the link", h("p", `It works until ${dateTime(reply.expires_ms)}.`), copyable(code(urlOf(reply))));
      return "";
    },
  });
}

/** Applies an action to a file, or as a task to all files of a folder. */
function change(label, route, at, path, source, details) {
  const recursive = isFolder(path) && !source.version;
  const name = readable(path) || at.bucket;
  return action(label, {
    path: route, role, body: { ...place(at), path, recursive, ...source },
    ...(recursive && { send: (body) => forAll(`${label} ${name}`, route, [body]), done: () => "" }),
    title: `${label} ${name}?`, ...details,
  });
}

/** Applies an action, as a task, to the selected files and to all files of the selected folders. */
function changeAll(label, route, at, paths, source, details) {
  const title = `${label} ${count(paths.length, "item")}`;
  const bodies = paths.map((path) => ({ ...place(at), path, recursive: isFolder(path), ...source }));
  return action(`${label} selected`, {
    role, title: `${title}?`, submit: label, send: () => forAll(title, route, bodies), done: () => "", ...details,
  });
}

const RESTORABLE = "A deleted file can be restored only if the bucket keeps versions, the trash is enabled, or a snapshot has it.";

const remove = (at, { path }) =>
  change("Delete", "/objects/delete", at, path, {}, {
    symbol: "trash", danger: true,
    text: `${isFolder(path) ? "Every file in this folder is deleted. " : ""}${RESTORABLE}`,
  });

const removeVersion = (at, { path, version, type }) =>
  change("Delete", "/objects/delete", at, path, { version }, {
    symbol: "trash", danger: true, title: `Delete this version of ${readable(path)}?`,
    text: type === "marker" ? "If it is the latest version, the one before it becomes current again."
      : "It is lost permanently, unless a snapshot has it. Object Lock refuses this for a locked version.",
  });

const restore = (at, path, source, text) =>
  change("Restore", "/objects/restore", at, path, source, { text, danger: Boolean(source.snapshot) });

const newFolder = (at) =>
  action("New folder", {
    title: "Create a folder", role, submit: "Create", text: "", done: () => "Folder created",
    fields: () => field("Name", "name", { pattern: "(?!\\.\\.?$)[^\\/]+", title: "A name without a slash" }),
    body: ({ name }) => ({ ...place(at), path: `${at.folder}${name}/`, replace: true }),
    send: (parameters) => put("/objects/content", parameters),
  });

// Uploads

function picker(label, at, { folders = false } = {}) {
  const id = folders ? "pick-folder" : "pick-files";
  const onchange = ({ target }) => {
    const items = [...target.files].map((file) => ({ path: at.folder + (file.webkitRelativePath || file.name), file }));
    target.value = "";
    if (items.length) upload(place(at), items);
  };
  return [
    h("input", { id, type: "file", hidden: true, multiple: true, webkitdirectory: folders, onchange }),
    button(label, () => document.getElementById(id).click(), { primary: !folders }),
  ];
}

async function collect(entries, folder, items = []) {
  for (const entry of entries) {
    const path = folder + entry.name;
    if (entry.isFile) {
      items.push({ path, file: await new Promise((...settle) => entry.file(...settle)) });
      continue;
    }
    const [reader, before] = [entry.createReader(), items.length];
    const read = () => new Promise((...settle) => reader.readEntries(...settle));
    for (let batch = await read(); batch.length; batch = await read()) await collect(batch, `${path}/`, items);
    if (items.length === before) items.push({ path: `${path}/` });
  }
  return items;
}

const dropTarget = (at) => ({
  ondragover: (event) => event.preventDefault(),
  ondrop(event) {
    event.preventDefault();
    const entries = [...event.dataTransfer.items].map((item) => item.webkitGetAsEntry()).filter(Boolean);
    if (entries.length) upload(place(at), collect(entries, at.folder));
  },
});

// Listings

function selector(label, paths) {
  const onchange = ({ target }) => {
    paths.forEach((path) => selection.paths[target.checked ? "add" : "delete"](path));
    dispatchEvent(new Event("progressed"));
  };
  const checked = paths.every((path) => selection.paths.has(path));
  return h("input", { type: "checkbox", "aria-label": label, checked, onchange });
}

/** A listing. With `forSelected`, which returns the actions for some paths, its rows can be selected. */
function entries(at, data, columns, tools, otherwise, forSelected) {
  if (selection.data !== data) { // a reload of the same page keeps the selection
    const kept = selection.hash === location.hash && selection.session === session.current ? selection.paths : new Set();
    const paths = new Set(data.entries.map(({ path }) => path).filter((path) => kept.has(path)));
    selection = { data, paths, hash: location.hash, session: session.current };
  }
  const rows = data.entries
    .filter((entry) => entry.path !== at.folder)
    .toSorted((a, b) => (b.type === "directory") - (a.type === "directory"));
  const name = ({ type, path }) => {
    const text = readable(path.slice(at.folder.length));
    const shown = type === "directory" ? fileName(type, text.slice(0, -1) || "/", folderLink(at, path)) : fileName(type, text);
    return forSelected ? h("div.selectable", selector(`Select ${text}`, [path]), shown) : shown;
  };
  const bytes = (entry) => entry.size !== undefined && size(entry.size);
  const selected = [...selection.paths];
  return [
    forSelected && rows.length > 0 && h("header.selection",
      h("label.check", selector("Select all", rows.map(({ path }) => path)),
        selected.length ? `${selected.length} selected` : "Select all"),
      selected.length > 0 && forSelected(selected)),
    table(rows, { Name: name, ...columns, ">Size": bytes, Actions: (entry) => h("div.tools", tools(entry)) },
      at.search ? empty("file", "No name starts like this", "The search distinguishes upper and lower case.") : otherwise),
    pager("files", at, data.next),
  ];
}

const modified = ({ modified_ms: ms }) => ms !== undefined && dateTime(ms);

function current(at, data, writable) {
  const versionsOf = ({ path }) => {
    const href = link("files", { ...place(at), folder: at.folder, show: "versions", search: path.slice(at.folder.length) });
    return h("a.plain", { href, title: "Versions", "aria-label": "Versions" }, icon("versions"));
  };
  const tools = (entry) =>
    [entry.type === "file" && [download(at, entry), share(at, entry), versionsOf(entry)], writable && remove(at, entry)];
  const forSelected = (paths) => [
    !paths.some(isFolder) && button("Download selected", () => startDownloads(at, paths.map((path) => ({ path })))),
    writable && changeAll("Delete", "/objects/delete", at, paths, {}, {
      danger: true, text: `${paths.some(isFolder) ? "Every file in the selected folders is deleted. " : ""}${RESTORABLE}`,
    }),
  ];
  return entries(at, data, { Owner: (entry) => entry.owner, Modified: modified }, tools,
    empty("directory", "This folder is empty", writable && "Drop files or folders here to upload them."), forSelected);
}

function versions(at, data, writable) {
  const state = ({ type, latest }) =>
    type === "marker" ? h(latest ? "span.badge.critical" : "span.badge", "deleted")
      : type === "file" && badge(latest ? "current" : "earlier");
  const tools = (entry) => entry.type !== "directory" && [
    writable && entry.type === "file" && !entry.latest && restore(at, entry.path, { version: entry.version },
      `A copy of the version of ${dateTime(entry.modified_ms)} becomes the current one.`),
    entry.type === "file" && download(at, entry),
    writable && removeVersion(at, entry),
  ];
  return entries(at, data, { Version: state, Modified: modified }, tools, empty("versions", "No versions"));
}

function snapshots(at, data, writable) {
  const { snapshot } = at;
  if (snapshot) {
    const text = `Files are replaced by their state in the snapshot ${snapshot}. Files created since stay.`;
    return [
      note("This is the folder as it was in the snapshot ", h("strong", snapshot), "."),
      entries(at, data, { Modified: modified }, ({ path }) => writable && restore(at, path, { snapshot }, text),
        empty("snapshots", "The folder had no files then"),
        writable && ((paths) => changeAll("Restore", "/objects/restore", at, paths, { snapshot }, { text, danger: true }))),
    ];
  }
  return table(data.snapshots.filter(({ name }) => name.startsWith(at.search ?? "")), {
    Snapshot: ({ name }) => fileName("snapshots", name, folderLink({ ...at, snapshot: name }, at.folder)),
    Taken: ({ created_ms: ms }) => dateTime(ms),
  }, empty("snapshots", "No snapshot includes this folder"));
}

function trash(at, data) {
  const text = "Files return to where they were, with their permissions. Nothing is overwritten.";
  const all = at.folder && !at.search && data.entries.length > 1;
  return [
    all && h("header", note("These files were deleted in or below this folder."),
      change("Restore all", "/objects/restore", at, at.folder, { trash: true }, { text, title: "Restore all these files?" })),
    entries(at, data, { Deleted: (entry) => time(entry.modified_ms) }, ({ path }) => restore(at, path, { trash: true }, text),
      empty("trash", "No deleted files", !may("administrator") && "While the trash is enabled, it keeps the files that you own."),
      (paths) => changeAll("Restore", "/objects/restore", at, paths, { trash: true }, { text })),
    data.partial && note("The trash is too large to search in full. Open a folder further down."),
  ];
}

function crumbs(at) {
  const names = at.folder.split("/").slice(0, -1);
  const step = (text, folder) => [h("span", "/"), h("a", { href: folderLink(at, folder) }, readable(text))];
  return h("span.crumbs", h("a", { href: link("files", { volume: at.volume }) }, at.volume ?? "Buckets"),
    step(at.bucket, ""), names.map((name, depth) => step(name, `${names.slice(0, depth + 1).join("/")}/`)));
}

function buckets(at, data) {
  const open = action("Open by name", {
    title: "Open a bucket", role, submit: "Open", done: () => "",
    text: "Buckets that others share with you are not listed. Enter a name, or a folder such as team/reports.",
    fields: () => field("Bucket", "name"),
    body: (values) => values.name.split("/").filter(Boolean),
    send: ([bucket, ...names]) => (location.hash = folderLink({ ...at, bucket }, names.map((name) => `${name}/`).join(""))),
  });
  const none = !may("administrator") ? "Ask an administrator for one, or open a shared bucket by its name."
    : ["Create one in ", h("a", { href: link("buckets", { volume: at.volume }) }, "Buckets"), "."];
  return card("Buckets", [
    table(data.entries, {
      Name: ({ path }) => fileName("buckets", path, folderLink({ ...at, bucket: path })),
      Created: modified,
      ">Objects": ({ path }) => objectsOf(path),
      ">Size": ({ path }) => sizeOf(path),
    }, at.search ? empty("buckets", "No name starts like this") : empty("buckets", "No buckets", none)),
    pager("files", at, data.next),
  ], volumePicker("files", data.volumes ?? [], at.volume), searchBox("files", at, "Name starts with"),
  !may("administrator") && open);
}

export function render({ status, data, parameters }) {
  const at = { folder: "", ...parameters };
  if (!at.bucket) return buckets(at, data);
  const [show, writable] = [Object.hasOwn(TABS, at.show ?? "") ? (at.show ?? "") : "", !status.primary];
  const uploads = writable && !show;
  const listing = { "": current, versions, snapshots, trash }[show];
  return h("div.browser", uploads ? dropTarget(at) : {},
    card(crumbs(at), [
      tabs(TABS, show, (id) => folderLink({ ...place(at), show: id }, at.folder), searchBox("files", at, "Name starts with")),
      data.error ? failure(data.error) : listing(at, data, writable),
    ], uploads && [newFolder(at), picker("Upload folder", at, { folders: true }), picker("Upload files", at)]));
}
