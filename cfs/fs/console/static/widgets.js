// The parts that views are made of.

import { h } from "./dom.js";
import { ago, dateTime, indented, percent, sentence, size } from "./format.js";
import { link } from "./location.js";

const CIRCLE = "M3 12a9 9 0 1 0 18 0a9 9 0 1 0-18 0";
const ICONS = {
  overview: "M3 12h4l3-7 4 14 3-7h4",
  nodes: "M4 4h16v7H4zM4 13h16v7H4zM8 7.5v.01M8 16.5v.01",
  jobs: `${CIRCLE}M10 8.5v7l5.5-3.5z`,
  usage: "M4 4h16v16H4zM13 4v16M13 13h7",
  contention: "M3 12h7L7 9M10 12l-3 3M21 12h-7l3-3M14 12l3 3",
  snapshots: "M3 8h4l2-3h6l2 3h4v11H3zM9 13a3 3 0 1 0 6 0a3 3 0 1 0-6 0",
  trash: "M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13M10 11v5M14 11v5",
  reduction: "M4 6h16M7 12h10M10 18h4",
  classes: "M12 4l9 4-9 4-9-4zM3 12l9 4 9-4M3 16l9 4 9-4",
  volumes: "M12 3l8 4v10l-8 4-8-4V7zM4 7l8 4 8-4M12 11v10",
  sites: `${CIRCLE}M3 12h18M12 3c-5 5-5 13 0 18c5-5 5-13 0-18`,
  gateways: "M4 8h15l-4-4M20 16H5l4 4",
  audit: "M12 3l8 3v6c0 4-3 7-8 9c-5-2-8-5-8-9V6zM9 12l2 2 4-4",
  tokens: "M3 12a4 4 0 1 0 8 0a4 4 0 1 0-8 0M11 12h10v4M17 12v3",
  files: "M3 6h6l2 2h10v11H3zM3 11h18",
  buckets: "M4 7a8 3 0 1 0 16 0a8 3 0 1 0-16 0M4 7l2 12c2 2.6 10 2.6 12 0l2-12",
  keys: "M11 9a5 5 0 1 0 10 0a5 5 0 1 0-10 0M12.5 12.5L4 21M7 18l2.5 2.5M16.5 8.5v.01",
  users: "M5 8a4 4 0 1 0 8 0a4 4 0 1 0-8 0M2 20c1-7 13-7 14 0M16 4.5a4 4 0 0 1 0 7M19 15c1.5 1 2.6 2.6 3 5",
  add: "M12 5v14M5 12h14",
  download: "M12 4v11M8 11l4 4 4-4M5 19h14",
  share: "M10 14l4-4M11 7l1-1a4 4 0 0 1 6 6l-1 1M13 17l-1 1a4 4 0 0 1-6-6l1-1",
  versions: `${CIRCLE}M12 7v5l3 2`,
  close: "M6 6l12 12M18 6L6 18",
  good: `${CIRCLE}M8 12l3 3 5-6`,
  warning: "M12 4l9 16H3zM12 10v4M12 17v.01",
  critical: `${CIRCLE}M12 7v6M12 16.5v.01`,
  info: `${CIRCLE}M12 11v6M12 7.5v.01`,
  directory: "M3 6h6l2 2h10v11H3z",
  file: "M6 3h8l4 4v14H6zM14 3v4h4",
  manual: "M12 6c-2-2-6-2-9-1v14c3-1 7-1 9 1c2-2 6-2 9-1V5c-3-1-7-1-9 1zM12 6v14",
  theme: "M20 14A8 8 0 1 1 10 4a7 7 0 0 0 10 10",
  leave: "M10 4H5v16h5M10 12h10M16 8l4 4-4 4",
};
const TONES = {
  good: ["ok", "in", "up", "done", "valid", "primary", "active", "current", "ready"],
  info: ["running", "joining", "started", "secondary", "recalling", "creating"],
  warning: ["draining", "paused", "denied", "diverged", "stale", "removing"],
  critical: ["down", "out", "failed", "failing", "full", "unserved", "exceeded"],
};

export const toneOf = (state) => Object.keys(TONES).find((t) => TONES[t].includes(state)) ?? "";
export const badge = (state, text = state) => h(`span.badge.${toneOf(state)}`, text);
export const time = (ms) => h("time", { title: dateTime(ms) }, ago(ms));
export const note = (...text) => h("p.note", text);
export const code = (text) => h("code", text);

export const icon = (name) =>
  h("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": "true" },
    h("path", { d: ICONS[name] ?? ICONS.file }));

export const card = (title, body, ...controls) =>
  h("section.card", h("header", h("h2", title), h("div.controls", controls)), body);

export const figure = (label, value, ...details) =>
  h("section.card.figure", h("h2", label), h("strong", value), h("div.note", details));

export const empty = (symbol, title, ...text) =>
  h("div.empty", icon(symbol), h("strong", title), note(text));

export const banner = (tone, title, ...text) =>
  h(`section.banner.${tone}`, icon(tone), h("div", h("h2", title), h("p", text)));

export const failure = (error) => banner("warning", "Not available", sentence(error.message));

export const fileName = (type, name, href) =>
  h(href ? "a.file" : "span.file", { href }, icon(type), h("span", name));

export const tags = (texts = []) => h("div.tags", texts.map((text) => h("span.tag", text)));

export const jsonDocument = (text) =>
  h("div.document", { tabindex: 0 }, indented(text).split("\n").map((line) => h("div", line)));

/** `labels` maps the ids of tabs to their labels. */
export const tabs = (labels, current, hrefOf, ...controls) =>
  h("div.tabs", h("div", Object.entries(labels).map(([id, label]) =>
    h("a", { href: hrefOf(id), "aria-current": id === current && "true" }, label))), controls);

export const facts = (entries) =>
  h("dl", Object.entries(entries).map(([name, value]) => h("div", h("dt", name), h("dd", value))));

export const meter = (share, tone = "") =>
  h(`div.meter.${tone}`, { role: "img", "aria-label": percent(share || 0) },
    h("div", { style: { width: `${100 * Math.min(1, share || 0)}%` } }));

/** A bar for used space, coloured at the default watermarks. */
export const fullness = (share) =>
  meter(share, share >= 0.92 ? "critical" : share >= 0.8 ? "warning" : "");

/** `columns` maps titles to cell functions; ">" before a title aligns it to the right. */
export function table(rows, columns, otherwise) {
  if (!rows.length) return otherwise;
  const cells = Object.entries(columns).map(([title, cell]) => ({
    title: title.replace(">", ""),
    kind: title === "Actions" ? "actions" : title.startsWith(">") ? "right" : "",
    cell,
  }));
  const line = (row) =>
    h("tr", cells.map((c) => h(`td.${c.kind}`, { "data-label": c.title }, c.cell(row))));
  return h("table",
    h("thead", h("tr", cells.map((c) => h(`th.${c.kind}`, { scope: "col" }, c.title)))),
    h("tbody", rows.map(line)));
}

/** Links to each ancestor of `path`, down from `top`. */
export function breadcrumbs(label, top, path, hrefOf) {
  const names = path.slice(top.length).split("/").filter(Boolean);
  const pathTo = (at) => [top.replace(/\/$/, ""), ...names.slice(0, at + 1)].join("/");
  return h("span.crumbs", h("a", { href: hrefOf(top) }, label),
    names.map((name, at) => [h("span", "/"), h("a", { href: hrefOf(pathTo(at)) }, name)]));
}

/** A directory listing of the admin API. `actions` returns the buttons of an entry at a path. */
export function listing({ entries, truncated, user_names }, path, hrefOf, actions) {
  const pathOf = (entry) => `${path.replace(/\/$/, "")}/${entry.name}`;
  return [
    table(entries, {
      Name: (e) => fileName(e.type, e.name, e.type === "directory" && hrefOf(pathOf(e))),
      Owner: ({ uid }) => user_names[uid] ?? `uid ${uid}`,
      Modified: (entry) => dateTime(entry.modified_ms),
      ">Size": (entry) => entry.type === "file" && size(entry.size),
      ...(actions && { Actions: (entry) => actions(pathOf(entry), entry.type) }),
    }, empty("directory", "No entries")),
    truncated && note("This is only part of the directory. Search for a name."),
  ];
}

export function searchBox(view, parameters, label = "Search") {
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = link(view, { ...parameters, from: "", search: event.target.elements.search.value });
  };
  const input = { type: "search", name: "search", placeholder: label, "aria-label": label };
  return h("form", { role: "search", onsubmit }, h("input", { ...input, value: parameters.search }));
}

/** Links to the other pages of a listing. The parameter `from` is where this page starts. */
export const pager = (view, parameters, next) =>
  (parameters.from || next) && h("footer.pager",
    parameters.from && [
      h("a.button", { href: link(view, { ...parameters, from: "" }) }, "First page"),
      h("button", { onclick: () => history.back() }, "Back"),
    ],
    next && h("a.button", { href: link(view, { ...parameters, from: next }) }, "Next page"));

/** Switches a view between the default volume and the others, if there are any. */
export function volumePicker(view, volumes, chosen = "default") {
  const names = ["default", ...volumes.filter((v) => v.state === "ready").map((v) => v.name)];
  const onchange = ({ target }) => (location.hash = link(view, { volume: target.value }));
  return names.length > 1 && h("select", { id: `volume-${chosen}`, "aria-label": "Volume", onchange },
    names.map((name) => h("option", { value: name, selected: name === chosen }, `Volume ${name}`)));
}
