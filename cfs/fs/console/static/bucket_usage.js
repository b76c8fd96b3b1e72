// The size and the object count of buckets. They are counted one bucket at a time while a view shows
// them, so that the view itself appears at once.

import { get } from "./api.js";
import { h } from "./dom.js";
import { number, sentence, size } from "./format.js";

const SOURCES = {
  listing: ["", ""],
  index: ["≈ ", "From the file index, which omits the keys that are no paths"],
  part: ["≥ ", "Only the first objects were counted"],
};
let counted = new Map();

/** Starts to count these buckets, instead of any others. */
export async function countUsage(volume, names) {
  const own = (counted = new Map());
  const view = location.hash;
  for (const bucket of names) {
    if (own !== counted || view !== location.hash) return;
    own.set(bucket, await get("/objects/usage", { volume, bucket }).catch((error) => ({ error })));
    dispatchEvent(new Event("progressed"));
  }
}

function figure(name, format) {
  const usage = counted.get(name);
  if (!usage) return h("span.note", "…");
  if (usage.error) return h("span.note", { title: sentence(usage.error.message) }, "–");
  const [sign, title] = SOURCES[usage.source];
  return h("span", { title }, sign + format(usage));
}

export const objectsOf = (name) => figure(name, ({ objects }) => number(objects));
export const sizeOf = (name) => figure(name, ({ bytes }) => size(bytes));
