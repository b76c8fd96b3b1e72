// Health, problems with their remedies, capacity and live performance.

import { get, may } from "../api.js";
import { chart } from "../charts.js";
import { h } from "../dom.js";
import { count, milliseconds, number, percent, ratio, sentence, size } from "../format.js";
import { link } from "../location.js";
import { banner, card, figure, fullness, icon, note, time, toneOf } from "../widgets.js";

export const title = "Overview";
export const everyS = 1;
/** The health must show even if the charts cannot be loaded. */
export const optionalData = true;
const EVENTS_SHOWN = 4;

export async function load() {
  const replies = await Promise.all([get("/performance"), may("operator") && get("/events")]);
  return Object.assign(...replies);
}

export function healthOf({ health, problems }) {
  if (health === "down") return { tone: "critical", label: "Down", text: "is down" };
  if (health !== "ok") return { tone: "warning", label: "Degraded", text: "is degraded" };
  return problems.some((problem) => problem.severity !== "info")
    ? { tone: "warning", label: "Needs attention", text: "needs attention" }
    : { tone: "good", label: "Healthy", text: "is healthy" };
}

export function tolerance({ storage_survives: storage, can_lose: losses, remarks, weaker }) {
  if (storage < 0) return "More is lost, offline or unverified than the redundancy covers.";
  const sentences = [losses && `it can lose ${losses} now`, weaker && `${weaker} is the weaker`, ...remarks];
  return sentences.filter(Boolean).map((text) => `${sentence(text)}.`).join(" ");
}

function problem({ severity, message, remedy }) {
  const [, fact, advice] = message.match(/^(.*?): (.*)$/s) ?? [null, message, remedy];
  const failed = /\bfail(ed|ing)\b/.test(fact) && advice !== remedy; // then `advice` is an error
  return h(`li.${severity}`, icon(severity),
    h("div", h("strong", sentence(fact)), note(sentence(advice)), failed && note(sentence(remedy))),
    h(`span.badge.${severity}`, severity));
}

function figures({ bytes, nodes, profile }) {
  const used = 1 - bytes.free / bytes.capacity || 0;
  const online = nodes.filter((node) => ["in", "draining"].includes(node.state));
  const lamp = (node) => h(`i.${toneOf(node.state)}`, { title: `${node.name}: ${node.state}` });
  return h("div.figures",
    figure("Free space", size(bytes.free), fullness(used),
      `${percent(used)} of ${size(bytes.capacity)} used`),
    figure("Nodes online", `${online.length} of ${nodes.length}`,
      h("a.lamps", { href: link("nodes"), "aria-label": "Show the nodes" }, nodes.map(lamp)),
      `Erasure coding ${profile}`),
    figure("File data", size(bytes.logical), count(bytes.inodes, "inode")),
    figure("Data reduction", ratio(bytes.logical - bytes.inline, bytes.compressed),
      `${size(bytes.allocated)} on disk, with parity`));
}

const charts = (samples) =>
  h("div.columns",
    card("Throughput", chart(samples, { read_bytes: "Read", write_bytes: "Write" },
      { format: (value) => `${size(value)}/s`, binary: true })),
    card("Mean latency", chart(samples,
      { read_ms: "Read", write_ms: "Write", metadata_ms: "Metadata" }, { format: milliseconds })),
    card("Metadata", chart(samples, { metadata_ops: "Requests" },
      { format: (value) => `${number(value, value < 10 ? 1 : 0)}/s` })));

export function render({ status, data: { samples = [], events } = {} }) {
  const { tone, text } = healthOf(status);
  const event = (e) => h("li", h("span.tag", e.kind), h("div", e.text), time(e.at_ms));
  return [
    banner(tone, `The cluster ${text}`, tolerance(status),
      status.primary && ` This site is a read-only secondary of ${status.primary}.`),
    status.causes.length > 0 &&
      card("Problems and what to do", h("ul.problems", status.causes.map(problem))),
    figures(status),
    charts(samples),
    events && card("Recent events", h("ul.events", events.slice(-EVENTS_SHOWN).reverse().map(event))),
  ];
}
