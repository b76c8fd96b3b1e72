// Signs in, polls the cluster and draws the current view.
//
// A view exports `title` and `render({status, data, parameters})`. It may export the `role` that it
// needs, `load(parameters)`, which fetches `data`, and `everyS`, the interval for reloading that.
// The user of an S3 key gets only the views for the role `user`, and no status.

import { button, field, toast } from "./actions.js";
import { get, may, post, session } from "./api.js";
import { h, update } from "./dom.js";
import { clock, sentence } from "./format.js";
import { currentLocation, link } from "./location.js";
import { finish, hasReturned, leaveFor, signOutAtProvider } from "./providers.js";
import * as tasks from "./tasks.js";
import { banner, code, empty, failure, icon, note } from "./widgets.js";
import * as audit from "./views/audit.js";
import * as buckets from "./views/buckets.js";
import * as classes from "./views/classes.js";
import * as contention from "./views/contention.js";
import * as files from "./views/files.js";
import * as gateways from "./views/gateways.js";
import * as jobs from "./views/jobs.js";
import * as keys from "./views/keys.js";
import * as nodes from "./views/nodes.js";
import * as overview from "./views/overview.js";
import * as reduction from "./views/reduction.js";
import * as sites from "./views/sites.js";
import * as snapshots from "./views/snapshots.js";
import * as tokens from "./views/tokens.js";
import * as trash from "./views/trash.js";
import * as usage from "./views/usage.js";
import * as users from "./views/users.js";
import * as volumes from "./views/volumes.js";

const SECTIONS = {
  Cluster: { overview, nodes, jobs, sites, gateways },
  Storage: { files, buckets, users, keys },
  Data: { volumes, usage, contention, reduction, classes, snapshots, trash },
  Access: { audit, tokens },
};
const VIEWS = new Map(Object.values(SECTIONS).flatMap(Object.entries));
const POLL_MS = 1500;
const USER_POLL_MS = 4000;
const STATUS_TIMEOUT_MS = 8000;
const RETRY_S = 10;

let cluster = {}; // status, at, error
let page = {}; // name, view, parameters, data, error, loading, due
let refusal = "";
let providers = null; // fetched when the sign-in form is first shown

const allowed = (view) => may(view.role ?? "viewer");
const isUser = () => Boolean(session.current?.user);
// Each tab has its own session. They all end with a sign-out, also those that are asleep or closed.
const signOuts = () => Number(localStorage.getItem("sign-outs"));
const isLeftOver = () => session.current && (session.current.signOuts ?? 0) !== signOuts();

async function signIn(request) {
  try {
    session.set({ ...(await request), signOuts: signOuts() });
    [cluster, refusal] = [{}, ""];
    navigate();
    await loadStatus();
  } catch (error) {
    if (!session.current) return forgetSession(error.message);
    toast(sentence(error.message));
    navigate();
  }
}

async function signOut() {
  const isFirst = !isLeftOver();
  if (isFirst) localStorage.setItem("sign-outs", signOuts() + 1);
  // A token that was typed in may also be in use elsewhere, so it stays valid.
  const ending = session.current;
  const ofFiles = ending.user ? ending : ending.files;
  const hasEnded = (error) => error.status === 401 || Promise.reject(error);
  const revoked = Promise.all([
    ofFiles && post("/session/key/revoke", {}, ofFiles.secret).catch(hasEnded),
    ending.from_link && post("/session/revoke").catch(hasEnded),
  ]);
  if (!location.hash.startsWith("#token=")) history.replaceState(null, "", "#/"); // hides the folder
  forgetSession("");
  try {
    await signOutAtProvider(isFirst ? ending : {}, revoked);
  } catch (error) {
    forgetSession(`the session was not revoked: ${error.message}`);
  }
}

function forgetSession(reason) {
  session.set(null);
  tasks.cancelAll();
  [cluster, page, refusal] = [{}, {}, reason];
  document.querySelector("dialog")?.close();
  draw();
}

function navigate() {
  if (hasReturned()) return signIn(finish());
  if (location.hash.startsWith("#token=")) {
    const secret = location.hash.slice("#token=".length);
    history.replaceState(null, "", link("overview"));
    return signIn(post("/session", {}, secret));
  }
  const { view, parameters } = currentLocation();
  const name = isUser() ? "files" : VIEWS.has(view) ? view : "overview";
  const wasInMain = document.activeElement.closest("main");
  page = { name, view: VIEWS.get(name), parameters };
  draw();
  scrollTo(0, 0);
  document.querySelector("[aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });
  if (wasInMain) document.querySelector("main").focus({ preventScroll: true });
  loadPage();
}

async function loadStatus() {
  const asked = session.current;
  const result = await get(isUser() ? "/session/key" : "/status", {}, STATUS_TIMEOUT_MS).then(
    (status) => ({ status, at: Date.now() }),
    (error) => ({ ...cluster, error }),
  );
  if (asked !== session.current) return;
  if (result.error?.status === 401) return forgetSession(result.error.message);
  cluster = result;
  draw();
}

async function loadPage() {
  const target = page;
  if (!target.view?.load || !allowed(target.view)) return;
  const loading = (target.loading = target.view.load(target.parameters).then(
    (data) => ({ data, error: null }),
    (error) => ({ error }),
  ));
  const result = await loading;
  if (target.loading !== loading) return;
  const transient = result.error && !(result.error.status < 500);
  const due = Date.now() + 1000 * (transient ? RETRY_S : (target.view.everyS ?? Infinity));
  Object.assign(target, result, { loading: null, due });
  draw();
}

async function poll() {
  try {
    if (!page.loading && !document.hidden && Date.now() >= page.due) loadPage();
    if (session.current && page.view) await loadStatus();
  } finally {
    setTimeout(poll, isUser() ? USER_POLL_MS : POLL_MS);
  }
}

function toggleTheme() {
  const root = document.documentElement;
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  root.style.colorScheme = root.style.colorScheme ? "" : { dark: "light", light: "dark" }[system];
  localStorage.setItem("theme", root.style.colorScheme);
}

function health() {
  if (cluster.error) return { tone: "critical", label: "Unreachable" };
  if (isUser()) return { tone: "", label: "Files" };
  return cluster.status ? overview.healthOf(cluster.status) : { tone: "", label: "Connecting" };
}

async function loadProviders() {
  providers = [];
  try {
    ({ providers } = await get("/session/providers"));
    draw();
  } catch (error) {
    if (!(error.status < 500)) setTimeout(() => ((providers = null), draw()), 1000 * RETRY_S);
  }
}

function signInForm() {
  if (!providers) loadProviders();
  const withProvider = (name) =>
    button(`Sign in with ${name}`, () => leaveFor(name).catch((error) => forgetSession(error.message)), { primary: true });
  const form = (id, request, ...fields) => {
    const onsubmit = (event) => {
      event.preventDefault();
      signIn(request(Object.fromEntries(new FormData(event.target))));
    };
    return h("form", { id, onsubmit }, fields);
  };
  const withKey = ({ access, secret }) => post("/session/key", { access: access.trim(), secret });
  return h("main.entrance", h("div.card",
    h("img", { src: "icon.svg", alt: "" }), h("h1", "Sign in to CFS"),
    h("p.error", { role: "alert" }, sentence(refusal)),
    h("div.providers", providers.map(withProvider)),
    form("with-key", withKey, note("Use your S3 key to reach your files."),
      field("Access key", "access", { autofocus: true, autocomplete: "username", autocapitalize: "none" }),
      field("Secret key", "secret", { type: "password", autocomplete: "current-password" }),
      h(providers.length ? "button" : "button.primary", "Sign in with the key")),
    form("with-token", ({ token }) => post("/session", {}, token.trim()),
      note("To manage the cluster, run ", code("cfs console"), " for a sign-in link, or enter a token."),
      field("Token", "token", { type: "password" }), h("button", "Sign in with the token"))));
}

function sidebar() {
  const { token, user } = session.current;
  const { name, role = user.volume === "default" ? (user.access.startsWith("oidc:") ? "single sign-on" : "S3 key") : `volume ${user.volume}` } = token ?? user;
  const item = ([id, view]) =>
    h("a", { href: link(id), "aria-current": id === page.name && "page" }, icon(id), view.title);
  const section = ([title, views]) => {
    const shown = Object.entries(views).filter(([, view]) => allowed(view));
    return shown.length > 0 && [h("p", title), shown.map(item)];
  };
  return h("aside",
    h("button.skip", { onclick: () => document.querySelector("main").focus() }, "Skip to content"),
    h("div.brand", h("img", { src: "icon.svg", alt: "" }),
      h("div", h("strong", cluster.status?.cluster ?? "CFS"), note("CFS console"))),
    h("nav", { "aria-label": "Views" }, Object.entries(SECTIONS).map(section),
      h("p", "Help"),
      h("a", { href: "manual/", target: "_blank", rel: "noopener" }, icon("manual"), "Manual")),
    h("div.account", h("div", h("strong", name), note(role)),
      button("Switch theme", toggleTheme, { symbol: "theme" }),
      button("Sign out", signOut, { symbol: "leave" })));
}

function content() {
  const { view, data, error, parameters } = page;
  const needed = view.role === "user" ? "administrator, or an S3 key" : view.role;
  if (!allowed(view)) return empty("tokens", `This view needs the role ${needed}`);
  if (error && !(data && cluster.error) && !view.optionalData) return failure(error);
  if (!cluster.status || (view.load && !data && !view.optionalData)) {
    return h("div.loading", { "aria-busy": "true" }, "Loading…");
  }
  return view.render({ status: cluster.status, data, parameters });
}

function mainArea() {
  const { tone, label } = health();
  const outage = cluster.error && banner("critical", "The cluster is unreachable",
    `${sentence(cluster.error.message)}.`,
    cluster.at && ` This page shows its state at ${clock(cluster.at)}.`);
  return h("main", { tabindex: -1 },
    h("header", h("h1", page.view.title),
      !isUser() && [
        h("span.note", cluster.at && `Updated ${clock(cluster.at)}`),
        h(`a.badge.health.${tone}`, { href: link("overview"), "aria-live": "polite" }, label),
      ]),
    h("div.outage", { role: "alert" }, outage),
    h(outage ? "div.view.stale" : "div.view", { id: page.name }, content()));
}

function draw() {
  const signedIn = session.current && page.view;
  document.title = signedIn ? `${health().label} · ${cluster.status?.cluster ?? "CFS"}` : "CFS";
  const parts = signedIn ? [sidebar(), mainArea(), tasks.panel()] : signInForm();
  update(document.getElementById("app"), h("div", { id: "app" }, parts));
}

document.documentElement.style.colorScheme = localStorage.getItem("theme") ?? "";
addEventListener("hashchange", navigate);
addEventListener("changed", loadPage);
addEventListener("progressed", draw);
addEventListener("storage", () => isLeftOver() && signOut());
if (isLeftOver()) signOut();
navigate();
poll();
