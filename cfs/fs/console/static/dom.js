// Builds and updates elements. Strings only ever become text nodes or attribute values; the
// page's content security policy forbids parsing them as HTML.

const SVG_TAGS = new Set(["svg", "path", "rect", "title"]);
const HANDLERS = ["onclick", "onsubmit", "oninput", "onchange", "onclose", "ondragover", "ondrop"];
const INVISIBLE = /[\p{Cc}\p{Cs}\u2028\u2029\u202a-\u202e\u2066-\u2069]/gu;

/** Escapes control characters and the raw bytes of a file name, as the `cfs` command does. */
export function visible(text) {
  return String(text).replace(INVISIBLE, (character) => {
    const code = character.charCodeAt(0);
    const byte = code >= 0xdc80 && code <= 0xdcff ? code - 0xdc00 : code;
    const escape = (byte < 256 ? "\\x" : "\\u") + byte.toString(16).padStart(2, "0");
    return { "\n": "\\n", "\t": "\\t", "\r": "\\r" }[character] ?? escape;
  });
}

/** Creates an element: h("a.button", {href}, "text"). False and missing values are skipped. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  element.classList.add(...classes.filter(Boolean));
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (value === false || value == null) continue;
    if (HANDLERS.includes(name)) element[name] = value;
    else if (name === "style") Object.assign(element.style, value);
    else element.setAttribute(name, value === true ? "" : visible(value));
  }
  for (const child of children.flat(Infinity)) {
    if (child || child === 0) element.append(child instanceof Node ? child : visible(child));
  }
  return element;
}

/** Makes `old` equal to `fresh` in place, so that focus, selection and typed text survive. */
export function update(old, fresh) {
  if (old.nodeName !== fresh.nodeName || old.id !== fresh.id) return old.replaceWith(fresh);
  if (old instanceof Text) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) === value) continue;
    if (name === "style") old.style.cssText = value;
    else old.setAttribute(name, value);
  }
  for (const name of HANDLERS) old[name] = fresh[name];
  if (old.type === "checkbox") old.checked = fresh.checked;
  const [before, after] = [[...old.childNodes], [...fresh.childNodes]];
  after.forEach((child, at) => (before[at] ? update(before[at], child) : old.append(child)));
  before.slice(after.length).forEach((child) => child.remove());
}
