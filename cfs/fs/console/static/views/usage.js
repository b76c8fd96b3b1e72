// Top consumers: a treemap of directories, users, and what they cost.

import { get } from "../api.js";
import { treemap } from "../charts.js";
import { h } from "../dom.js";
import { count, duration, number, sentence, size } from "../format.js";
import { link } from "../location.js";
import { badge, breadcrumbs, card, empty, facts, fileName, meter, note, table } from "../widgets.js";

export const title = "Top consumers";
export const role = "operator";
export const everyS = 20;

export async function load({ path }) {
  const usage = await get("/usage", { path });
  return { ...usage, cost: usage.directories && (await get("/cost", { path })) };
}

const hrefOf = (path) => link("usage", { path });
const lastName = (row) => row.name.split("/").at(-1);
const money = (report, amount = 0) =>
  `${amount > 0 && amount < 0.01 ? "< 0.01" : amount.toFixed(2)} ${report.currency}`;

function ranking({ rows, total }, nameOf, report, costs) {
  const cost = (row) => money(report, costs.find(({ name }) => name === row.name)?.per_month);
  return table(rows, {
    Name: nameOf,
    Share: (row) => meter(row.used / total.used),
    ">Used": (row) => size(row.used),
    ">Files": (row) => number(row.files),
    ...(report && { ">Per month": cost }),
  }, note("None"));
}

function costs({ report, reason }) {
  if (!report) return note(sentence(reason));
  const saved = report.savings.map((s) => [`Saved by ${s.name}`, `${money(report, s.per_month)} a month`]);
  return [
    facts({
      "Per day": money(report, report.per_day),
      "Per month": money(report, report.per_month),
      "Per TB-month": report.per_tb_month === null ? "–" : money(report, report.per_tb_month),
      ...Object.fromEntries(saved),
    }),
    report.warnings.map((warning) => note(sentence(warning))),
    table(report.budgets, {
      Budget: (budget) => budget.name,
      State: (b) => b.error || badge(b.per_month > b.limit ? "exceeded" : "ok"),
      ">Per month": (budget) => money(report, budget.per_month),
      ">Limit": (budget) => money(report, budget.limit),
    }),
  ];
}

export function render({ data: { directories, users, user_names, cost }, parameters: { path = "/" } }) {
  if (!directories) return empty("usage", "The index is being built", "This view appears once it is ready.");
  const { rows, total, age_s } = directories;
  const tiles = rows.map((row) => ({ name: lastName(row), value: row.used, href: hrefOf(row.name) }));
  const rest = total.used - rows.reduce((sum, row) => sum + row.used, 0);
  tiles.push({ name: rows.length ? "Other files" : "Files", value: rest });
  const directory = (row) => fileName("directory", lastName(row), hrefOf(row.name));
  const user = ({ name: uid }) => user_names[uid] ?? `uid ${uid}`;
  return [
    card(breadcrumbs("All files", "/", path, hrefOf),
      total.used ? treemap(tiles) : empty("directory", "Nothing is stored here"),
      note(`${size(total.used)} in ${count(total.files, "file")}, ${duration(age_s)} ago`)),
    h("div.columns.wide",
      card("Directories", ranking(directories, directory, cost.report, cost.report?.directories)),
      card("Users", ranking(users, user, cost.report, cost.report?.users))),
    card("Cost of the cluster", costs(cost)),
  ];
}
