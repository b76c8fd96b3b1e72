// The address of a view: #/VIEW?name=value. Values have JSON escapes, which keep any file name.

export function link(view, parameters = {}) {
  const pairs = Object.entries(parameters)
    .filter(([, value]) => value !== undefined && value !== "")
    .map(([name, value]) => [name, JSON.stringify(String(value)).slice(1, -1)]);
  return `#/${view}${pairs.length ? "?" : ""}${new URLSearchParams(pairs)}`;
}

export function currentLocation() {
  const [view, query] = location.hash.slice(2).split("?");
  try {
    const pairs = [...new URLSearchParams(query)].map(([n, v]) => [n, JSON.parse(`"${v}"`)]);
    return { view, parameters: Object.fromEntries(pairs) };
  } catch {
    return { view, parameters: {} };
  }
}
