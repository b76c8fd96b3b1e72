// Time series and the treemap.

import { h } from "./dom.js";
import { clock, size } from "./format.js";

const SPAN_MIN_MS = 30_000;
const HUES = 8;

/** Rounds up to a value whose half is a round label too. */
function ceiling(value, binary) {
  if (binary) return 2 ** Math.ceil(Math.log2(Math.max(value, 1024)));
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return power * [2, 4, 6, 10].find((step) => step * power >= value);
}

/** Splits samples into runs without missing values or pauses longer than `gapMs`. */
function runs(samples, key, gapMs) {
  const result = [];
  samples.forEach((sample, at) => {
    if (sample[key] === null) return;
    const before = samples[at - 1];
    if (!before || before[key] === null || sample.at_ms - before.at_ms > gapMs) result.push([]);
    result.at(-1).push(sample);
  });
  return result;
}

/** Draws the fields of `samples` that `series` maps to labels. */
export function chart(samples, series, { format, binary, when = clock, gapMs = 15_000 }) {
  const keys = Object.keys(series);
  const end = samples.at(-1)?.at_ms ?? Date.now();
  const start = Math.min(samples[0]?.at_ms ?? end, end - SPAN_MIN_MS);
  const top = ceiling(Math.max(0, ...samples.flatMap((s) => keys.map((k) => s[k]))), binary);
  const x = (sample) => ((100 * (sample.at_ms - start)) / (end - start)).toFixed(2);
  const shown = (sample, key) => (sample?.[key] == null ? "–" : format(sample[key]));
  const summary = (sample) => keys.map((key) => `${series[key]} ${shown(sample, key)}`).join(", ");

  const lines = keys.map((key, hue) =>
    runs(samples, key, gapMs).map((run) => {
      const d = `M${run.map((s) => `${x(s)} ${(100 - (100 * s[key]) / top).toFixed(2)}`).join("L")}`;
      return [
        h(`path.area.hue${hue}`, { d: `${d}V100H${x(run[0])}z` }),
        h(`path.line.hue${hue}`, { d: `${d}h0` }),
      ];
    }));
  const tooltips = samples.slice(1).map((sample, at) =>
    h("rect", { x: x(samples[at]), width: Math.max(0, x(sample) - x(samples[at])), height: 100 },
      h("title", `${when(sample.at_ms)}: ${summary(sample)}`)));
  const plot = { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img" };
  return h("div.chart",
    h("div.legend", keys.map((key, hue) =>
      h("div", h(`span.hue${hue}`, series[key]), h("strong", shown(samples.at(-1), key))))),
    h("div.y", [format(top), format(top / 2), "0"].map((label) => h("span", label))),
    h("svg", { ...plot, "aria-label": summary(samples.at(-1)) },
      h("path.grid", { d: "M0 0H100M0 50H100M0 100H100" }), lines, tooltips),
    h("div.x", h("span", when(start)), h("span", when(end))));
}

const total = (items) => items.reduce((sum, item) => sum + item.value, 0);

/** Divides a rectangle among items, halving their total along its longer side each time. */
function divide(items, x, y, width, height) {
  if (items.length < 2) return items.map((item) => ({ ...item, x, y, width, height }));
  let cut = 1;
  while (total(items.slice(0, cut)) + items[cut].value / 2 < total(items) / 2) cut++;
  const [first, rest] = [items.slice(0, cut), items.slice(cut)];
  const part = (Math.max(width, height) * total(first)) / total(items);
  return width >= height
    ? [...divide(first, x, y, part, height), ...divide(rest, x + part, y, width - part, height)]
    : [...divide(first, x, y, width, part), ...divide(rest, x, y + part, width, height - part)];
}

/** Draws items {name, value, href} with areas in proportion to their values, in bytes. */
export function treemap(items) {
  const aspect = innerWidth < 760 ? 1 : 2.8;
  const sorted = items.filter((item) => item.value > 0).sort((a, b) => b.value - a.value);
  const tile = ({ name, value, href, x, y, width, height }, at) => {
    const style = {
      left: `${x / aspect}%`, top: `${y}%`, width: `${width / aspect}%`, height: `${height}%`,
    };
    return h(href ? `a.tile.hue${at % HUES}` : "div.tile",
      { href, style, title: `${name}: ${size(value)}` }, h("strong", name), h("span", size(value)));
  };
  return h("div.treemap", { style: { aspectRatio: aspect } },
    divide(sorted, 0, 0, 100 * aspect, 100).map(tile));
}
