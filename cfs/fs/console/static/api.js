// Calls the admin API. The token lives in this tab's session storage, never in a cookie.

const ROLES = ["viewer", "operator", "administrator"];

export const session = {
  current: JSON.parse(sessionStorage.getItem("session")),
  set(value) {
    this.current = value;
    sessionStorage.setItem("session", JSON.stringify(value));
  },
};

/**
 * A session has a `token`, or else the `user` of an S3 key. An administrator is a user too. A lower
 * role from single sign-on can come with a second session, `files`, as that person's user.
 */
export function may(role) {
  if (session.current?.user) return role === "user";
  if (role === "user" && session.current?.files) return true;
  const needed = role === "user" ? "administrator" : role;
  return ROLES.indexOf(session.current?.token.role) >= ROLES.indexOf(needed);
}

/** Percent-encodes text in which lone surrogates stand for the raw bytes of a file name. */
function encode(text) {
  const one = (character) =>
    /\p{Cs}/u.test(character)
      ? `%${character.charCodeAt(0).toString(16).slice(2)}`
      : encodeURIComponent(character);
  return [...String(text)].map(one).join("");
}

const secretFor = (path) => ((path.startsWith("/objects") && session.current?.files) || session.current)?.secret;

async function send(path, options, secret = secretFor(path)) {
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

const query = (parameters) =>
  Object.entries(parameters)
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => `${name}=${encode(value)}`)
    .join("&");

export const get = (path, parameters = {}, timeoutMs = 180_000) =>
  send(`${path}?${query(parameters)}`, { signal: AbortSignal.timeout(timeoutMs) });

/** Sends a file, which the browser streams from its disk. Only XMLHttpRequest reports progress. */
export const put = (path, parameters, file, { signal, onprogress } = {}) =>
  new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    const abort = () => request.abort();
    request.open("PUT", `api/v1${path}?${query(parameters)}`);
    request.setRequestHeader("authorization", `Bearer ${encode(secretFor(path))}`);
    request.responseType = "json";
    request.upload.onprogress = ({ loaded }) => onprogress?.(loaded);
    request.onloadend = () => {
      signal?.removeEventListener("abort", abort);
      const { status, response } = request;
      if (status === 200) return resolve(response);
      const message = response?.error ?? "the connection ended, or the file could not be read";
      reject(Object.assign(new Error(message), { status }));
    };
    signal?.addEventListener("abort", abort);
    request.send(file);
  });

export const post = (path, body = {}, secret = undefined) =>
  send(path, { method: "POST", body: JSON.stringify(body) }, secret);
