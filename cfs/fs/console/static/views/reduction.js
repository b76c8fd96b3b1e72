// What deduplication, compression and tiering save, and when the disks will be full.

import { get } from "../api.js";
import { chart } from "../charts.js";
import { h } from "../dom.js";
import { day, number, ratio, sentence, size } from "../format.js";
import { badge, card, code, empty, facts, figure, meter, note } from "../widgets.js";

export const title = "Data reduction";
export const everyS = 60;
export const load = () => get("/forecast");

function stages(bytes, profile) {
  const steps = [
    ["File data", bytes.logical],
    ["After deduplication", bytes.deduplicated],
    ["After compression", bytes.compressed],
    [`On disk, with ${profile} erasure coding`, bytes.allocated],
  ];
  const largest = Math.max(...steps.map(([, value]) => value));
  return [
    steps.map(([name, value], at) =>
      h("div.stage", h("span", name), h("strong", size(value)), meter(value / largest, `hue${at}`))),
    note("The last three include snapshots, the trash, and deleted data that is not collected yet."),
  ];
}

function forecast({ report, reason }) {
  const summary = sentence(report?.summary ?? reason);
  const classes = (report?.classes ?? []).map((each) =>
    note(code(each.disks), ` disks, ${size(each.free)} free: ${each.summary}`));
  if (!report || report.history.length < 2) {
    return [empty("overview", "No forecast yet", summary), classes];
  }
  const axes = { format: size, binary: true, when: day, gapMs: Infinity };
  return [chart(report.history, { used: "Used" }, axes), note(summary), classes];
}

const tiering = (tier) =>
  tier
    ? [code(tier.url), facts({
      "Only in the bucket": size(tier.tiered_bytes),
      "Bucket size": size(tier.bucket_bytes),
      Objects: number(tier.bucket_objects),
    })]
    : empty("reduction", "No cold tier", code("cfs tier"), " moves unused data to a bucket.");

export function render({ status: { bytes, profile, tier }, data }) {
  const packed = bytes.logical - bytes.inline;
  const saving = (label, before, after) =>
    figure(label, ratio(before, after), `Saves ${size(Math.max(0, before - after))}`);
  return [
    h("div.figures",
      saving("Total reduction", packed, bytes.compressed),
      saving("Deduplication", packed, bytes.deduplicated),
      saving("Compression", bytes.deduplicated, bytes.compressed),
      figure("Inline data", size(bytes.inline), "Small files, until they are packed")),
    card("From files to disks", stages(bytes, profile)),
    h("div.columns.wide",
      card("Capacity forecast", forecast(data)),
      card("Cold tier", tiering(tier), tier && badge(tier.state))),
  ];
}
