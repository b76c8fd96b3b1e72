// The audit log: page through, verify and export.

import { copyable, inform, toast } from "../actions.js";
import { get } from "../api.js";
import { h } from "../dom.js";
import { count, dateTime, sentence } from "../format.js";
import { link } from "../location.js";
import { badge, card, code, empty, note, searchBox, table } from "../widgets.js";

export const title = "Audit log";
export const role = "administrator";
export const everyS = 3;
export const load = ({ after }) => get("/audit", { after });
const PAGE = 200;

async function verify() {
  const { intact, entries, anchor, error } = await get("/audit/verification");
  inform(intact ? "The audit log is intact" : "The audit log is damaged",
    h("p", intact ? `The hash chain covers ${count(entries, "entry", "entries")}.` : sentence(error)),
    h("h3", "Keep this command outside the cluster, to detect later rewriting"),
    copyable(code(`cfs admin audit --verify${anchor && ` --anchor ${anchor}`}`)));
}

async function download(after) {
  const href = URL.createObjectURL(new Blob([await get("/audit.csv", { after })], { type: "text/csv" }));
  h("a", { href, download: "audit.csv" }).click();
  URL.revokeObjectURL(href);
}

function describe(json) {
  try {
    const pairs = Object.entries(JSON.parse(json));
    return pairs.map(([name, value]) => `${name}=${JSON.stringify(value)}`).join(" ");
  } catch {
    return json;
  }
}

/** Omits the `started` entries that a later entry repeats with an outcome. */
function completed(entries) {
  const key = (number, e) => JSON.stringify([number, e.identity, e.action, e.arguments]);
  const ended = new Set(entries.map((entry) => key(entry.request, entry)));
  return entries.filter((e) => e.outcome !== "started" || !ended.has(key(e.number, e)));
}

export function render({ data: { entries, first, last }, parameters }) {
  const [from, to] = [entries[0]?.number ?? 0, entries.at(-1)?.number ?? 0];
  const matches = (e) =>
    [e.user, e.identity, e.address, e.action, describe(e.arguments), e.outcome, e.detail]
      .join(" ").toLowerCase().includes(parameters.search?.toLowerCase() ?? "");
  const turn = (label, after) => h("a.button", { href: link("audit", { ...parameters, after }) }, label);
  const button = (label, run) =>
    h("button", { onclick: () => run().catch((error) => toast(sentence(error.message))) }, label);
  return card(`Entries ${from} to ${to} of ${last}`, table(completed(entries).filter(matches).reverse(), {
    Action: (e) => [h("strong", e.action), h("p.arguments", describe(e.arguments)), note(e.detail)],
    User: (e) => h("div.short", e.user || (e.via ? "unknown" : e.identity),
      note(e.via && `${e.via} · ${e.address} · as ${e.identity}`)),
    Time: (entry) => h("time", { title: `Entry ${entry.number}` }, dateTime(entry.at_ms)),
    Outcome: (entry) => badge(entry.outcome),
  }, empty("audit", "No entries on this page")),
  searchBox("audit", parameters),
  from > first && turn("Older", Math.max(0, from - 1 - PAGE)), to < last && turn("Newer", to),
  button("Export page", () => download(parameters.after)), button("Verify", verify));
}
