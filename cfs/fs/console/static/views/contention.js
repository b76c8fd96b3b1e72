// Contention: the files and directories that clients take from each other, or wait for.

import { get } from "../api.js";
import { h } from "../dom.js";
import { count, number, sentence } from "../format.js";
import { link } from "../location.js";
import { banner, card, empty, note, table } from "../widgets.js";

export const title = "Contention";
export const role = "operator";
export const everyS = 3;

export const load = ({ path }) =>
  get("/contention", { path }).catch((error) => {
    if (!path || !(error.status < 500)) throw error;
    return { files: [], silent_shards: [], refusal: error.message }; // keeps the form on the page
  });

const client = ({ name, session }) => `${name} (session ${session})`;
const total = (file) => file.handovers.reduce((sum, row) => sum + row.leases + row.locks, 0);
const longest = (file) => Math.max(...file.waiters.map((waiter) => waiter.waited_s));

function pathBox(path) {
  const onsubmit = (event) => {
    event.preventDefault();
    const typed = event.target.elements.path.value;
    location.hash = link("contention", typed ? { path: typed } : {});
  };
  const input = { type: "search", name: "path", placeholder: "/path", "aria-label": "Path" };
  return h("form", { role: "search", onsubmit }, h("input", { ...input, value: path }));
}

function busiest(files) {
  const href = (file) => file.path.startsWith("/") && link("contention", { path: file.path });
  return table(files, {
    Path: (file) => h("a.file", { href: href(file) }, h("span", file.path)),
    ">Handovers in a minute": (file) => number(total(file)),
    ">Holders": (file) => number(file.holders.length),
    ">Waiting": (file) => number(file.waiters.length),
    ">Longest wait": (file) => (file.waiters.length ? `${number(longest(file), 2)} s` : "–"),
  }, empty("contention", "No file is contended", "Nothing changed hands twice in the last minute."));
}

const details = (file) => [
  card("Held by", table(file.holders, {
    Client: client,
    Holds: (row) => row.holds + (row.silent_s > 2 ? `; silent for ${number(row.silent_s)} s` : ""),
  }, note("No client"))),
  card("Wanted by", table(file.waiters, {
    Client: client,
    Wants: (row) => row.wants,
    ">Waiting for": (row) => `${number(row.waited_s, 2)} s`,
  }, note("No client"))),
  card("Handovers in the last minute", table(file.handovers, {
    "Given up by": client,
    ">Leases": (row) => number(row.leases),
    ">Locks": (row) => number(row.locks),
  }, note("None"))),
];

export function render({ data: { files, silent_shards, refusal }, parameters: { path } }) {
  const summary = refusal ? note(sentence(refusal)) : busiest(files);
  return [
    silent_shards.length > 0 && banner("warning", "The list is incomplete",
      `${count(silent_shards.length, "shard")} did not answer.`),
    card(path ? h("a", { href: link("contention") }, "All contended files") : "Contended files",
      summary, pathBox(path)),
    path && files.map(details),
  ];
}
