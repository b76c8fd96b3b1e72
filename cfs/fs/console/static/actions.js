// Actions: a button opens a dialog that shows the equivalent command and asks for confirmation.

import { may, post } from "./api.js";
import { h, visible } from "./dom.js";
import { sentence } from "./format.js";
import { icon } from "./widgets.js";

const TOAST_MS = 6000;

export function toast(text) {
  const element = h("div.toast", text);
  document.getElementById("toasts").append(element);
  setTimeout(() => element.remove(), TOAST_MS);
}

export function copyable(element) {
  const onclick = ({ target }) =>
    navigator.clipboard.writeText(element.textContent).then(
      () => (target.textContent = "Copied"),
      () => getSelection().selectAllChildren(element),
    );
  return h("div.command", element, h("button", { type: "button", onclick }, "Copy"));
}

function open(title, body) {
  const dialog = h("dialog", { "aria-label": title, onclose: () => dialog.remove() },
    h("h2", title), body);
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

export function inform(title, ...body) {
  const close = h("button.primary", { onclick: () => dialog.close() }, "Close");
  const dialog = open(title, [body, h("footer", close)]);
}

export const field = (label, name, attributes = {}) =>
  h("label", label, h("input", { name, required: true, autocomplete: "off", ...attributes }));

export const checkbox = (label, name, checked = false) =>
  h("label.check", h("input", { type: "checkbox", name, checked }), label);

/** `choices` maps values to their labels. */
export const select = (label, name, choices, chosen) =>
  h("label", label, h("select", { name }, Object.entries(choices).map(([value, text]) =>
    h("option", { value, selected: value === String(chosen) }, text))));

export const textArea = (label, name, value) =>
  h("label", label, Object.assign(h("textarea", { name, rows: 12, spellcheck: "false" }), { value }));

/** A button, which shows only an icon if it has a `symbol`. */
export const button = (label, onclick, { symbol, primary } = {}) =>
  symbol ? h("button.plain", { type: "button", title: label, "aria-label": label, onclick }, icon(symbol))
    : h(primary ? "button.primary" : "button", { type: "button", onclick }, label);

/**
 * Returns the button of an action, or nothing if the user lacks `role`.
 *
 * `body` is the request, or a function from the values of `fields()` to it. `done` turns the reply
 * into a message. With `danger`, the focus starts on Cancel; `confirm` is a word to type first.
 * `send` replaces the POST to `path`; an action without a `path` has no equivalent command.
 */
export function action(label, { role = "operator", primary, symbol, submit = label, ...details }) {
  return may(role) && button(label, () => ask(submit, details), { symbol, primary });
}

function ask(label, { title, text, path, body = {}, fields, danger, confirm, send, done }) {
  const [command, error] = [h("code"), h("p.error", { role: "alert" })];
  const submit = h(danger ? "button.danger" : "button.primary", label);
  const cancel = { type: "button", autofocus: danger && !confirm, onclick: () => dialog.close() };
  const values = () => Object.fromEntries(new FormData(form));
  const request = () => (body instanceof Function ? body(values()) : body);
  let latest = 0;
  let busy = false;

  async function oninput() {
    const turn = ++latest;
    submit.disabled = busy || Boolean(confirm && values().confirm !== confirm);
    if (!path || !form.checkValidity()) return;
    const reply = await post(`${path}?explain=true`, request()).catch((failure) => failure);
    if (turn !== latest) return;
    command.textContent = reply.command ?? "";
    if (reply.status === 503 && dialog.open) setTimeout(oninput, 1000); // a leader election
  }

  async function onsubmit(event) {
    event.preventDefault();
    submit.disabled = busy = true;
    error.textContent = "";
    try {
      const reply = await (send ? send(request()) : post(path, request()));
      dialog.close();
      const message = done?.(reply) ?? "Done";
      if (reply?.warnings) inform("Warning", reply.warnings.map((one) => h("p", visible(sentence(one)))));
      else if (message) toast(message);
    } catch (failure) {
      error.textContent = visible(sentence(failure.message));
      if (!dialog.open) toast(`${label} failed: ${failure.message}`);
    }
    submit.disabled = busy = false;
    dispatchEvent(new Event("changed"));
  }

  const form = h("form", { oninput, onsubmit },
    h("p", text), fields?.(),
    confirm && field(`Type ${confirm} to confirm`, "confirm", { required: false }),
    path && [h("h3", "Equivalent command"), copyable(command)], error,
    h("footer", h("button", cancel, "Cancel"), submit));
  const dialog = open(title, form);
  oninput();
}
