// Signs in through an OIDC provider. This tab alone knows the verifier and the state of its flow,
// so a link from another site cannot complete a sign-in here.

import { post } from "./api.js";

const page = () => location.origin + location.pathname;

// A provider's session can outlast a sign-out, so every tab asks for the password at the next sign-in.
const signedOut = (provider) => `signed-out:${provider}`;

/** Leaves for the provider's sign-in page. */
export async function leaveFor(provider) {
  const start = { provider, redirect_uri: page() };
  const ask_again = Boolean(localStorage.getItem(signedOut(provider)));
  const { url, state, verifier } = await post("/session/provider/start", { ...start, ask_again });
  sessionStorage.setItem("flow", JSON.stringify({ ...start, state, verifier, view: location.hash }));
  location.assign(url);
}

export const hasReturned = () => new URLSearchParams(location.search).has("state");

/** Turns the provider's answer into a session, and takes it out of the address and the history. */
export async function finish() {
  const answer = Object.fromEntries(new URLSearchParams(location.search));
  const { view = "", ...flow } = JSON.parse(sessionStorage.getItem("flow")) ?? {};
  history.replaceState(null, "", page() + (view.startsWith("#/") ? view : ""));
  if (flow.state !== answer.state) throw new Error("this sign-in did not begin in this tab; try again");
  sessionStorage.removeItem("flow");
  localStorage.setItem(signedOut(flow.provider), "yes"); // a refused person can choose another account
  if (!answer.code) throw new Error(`${flow.provider} refused the sign-in (${answer.error})`);
  const reply = await post("/session/provider", { ...flow, code: answer.code, iss: answer.iss });
  localStorage.removeItem(signedOut(flow.provider));
  const files = reply.with_role && reply.with_files;
  return { ...(reply.with_role ?? reply.with_files), files, provider: flow.provider, signOutUrl: reply.sign_out_url };
}

/** Ends the provider's session behind a console session, once the latter is revoked. */
export async function signOutAtProvider({ provider, signOutUrl }, revoked) {
  if (provider) localStorage.setItem(signedOut(provider), "yes");
  await revoked; // a failure must stay on the screen
  if (signOutUrl) location.replace(signOutUrl);
}
