// Formats numbers, sizes and times.

export const number = (value, digits = 0) =>
  value.toLocaleString("en", { maximumFractionDigits: digits });
export const count = (value, noun, plural = `${noun}s`) =>
  `${number(value)} ${value === 1 ? noun : plural}`;
export const percent = (share) => `${number(100 * share)}%`;
export const milliseconds = (value) => `${number(value, value < 1 ? 2 : 1)} ms`;
export const ratio = (a, b) => (a && b ? `${(a / b).toFixed(2)}×` : "–");
export const sentence = (text) =>
  /^(cfs |timedatectl |\S*[\d_-])/.test(text) ? text : text.charAt(0).toUpperCase() + text.slice(1);

export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), units.length - 1);
  return `${number(bytes / 1024 ** power, power ? 1 : 0)} ${units[power]}`;
}

export function duration(seconds) {
  if (seconds < 90) return `${number(seconds)} s`;
  if (seconds < 5400) return `${number(seconds / 60)} min`;
  return seconds < 172_800 ? `${number(seconds / 3600)} h` : `${number(seconds / 86_400)} days`;
}

export const ago = (ms) => `${duration(Math.max(0, Date.now() - ms) / 1000)} ago`;
export const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB");
export const day = (ms) => new Date(ms).toLocaleDateString("en-GB", { dateStyle: "medium" });
export const dateTime = (ms) => `${day(ms)}, ${clock(ms)}`;

export const words = (text) => text.split(/[\s,]+/).filter(Boolean);

export function indented(json) {
  try {
    return JSON.stringify(JSON.parse(json), null, 2);
  } catch {
    return json;
  }
}
