// Calls the admin API. The token lives in this tab's session storage, never in a cookie.

const ROLES = ["viewer", "operator", "administrator"];

export const session = {
  current: JSON.parse(sessionStorage.getItem("session")),
  set(value) {
    this.current = value;
    sessionStorage.setItem("session", JSON.stringify(value));
  },
};

export const may = (role) => ROLES.indexOf(session.current?.token.role) >= ROLES.indexOf(role);

/** Percent-encodes text in which lone surrogates stand for the raw bytes of a file name. */
function encode(text) {
  const one = (character) =>
    /\p{Cs}/u.test(character)
      ? `%${character.charCodeAt(0).toString(16).slice(2)}`
      : encodeURIComponent(character);
  return [...String(text)].map(one).join("");
}

async function send(path, options, secret = session.current?.secret) {
  let response;
  try {
    const headers = { authorization: `Bearer ${encode(secret)}` };
    response = await fetch(`api/v1${path}`, { ...options, headers });
  } catch {
    throw new Error("the console's server does not answer: check that it is running");
  }
  const isJson = response.headers.get("content-type")?.includes("json");
  const reply = await (isJson ? response.json() : response.text());
  if (response.ok) return reply;
  const message = reply.error ?? `the server answered with status ${response.status}`;
  throw Object.assign(new Error(message), { status: response.status });
}

export function get(path, parameters = {}, timeoutMs = 180_000) {
  const query = Object.entries(parameters)
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => `${name}=${encode(value)}`);
  return send(`${path}?${query.join("&")}`, { signal: AbortSignal.timeout(timeoutMs) });
}

export const post = (path, body = {}, secret = undefined) =>
  send(path, { method: "POST", body: JSON.stringify(body) }, secret);
