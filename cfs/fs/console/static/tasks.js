// Long work in the page: uploads, and deleting or restoring many files. A panel shows its progress
// in every view. Closing the page ends it, so the browser asks first.

import { button } from "./actions.js";
import { post, put } from "./api.js";
import { h } from "./dom.js";
import { count, number, sentence, size } from "./format.js";
import { icon, meter, note } from "./widgets.js";

const AT_ONCE = 4; // of the six connections that a browser opens to a host
const DRAW_MS = 200;
const FAILURES_SHOWN = 3;
const tasks = new Set();
let drawing = null;

function progressed() {
  drawing ??= setTimeout(() => {
    drawing = null;
    dispatchEvent(new Event("progressed"));
  }, DRAW_MS);
}

/** Runs `work(task, signal)`, which updates the task's `detail`, `share` and `failures`. */
async function start(title, work) {
  const task = { title, detail: "", failures: [], running: true, control: new AbortController() };
  for (const old of tasks) if (!old.running && !old.failures.length && !old.question) tasks.delete(old);
  tasks.add(task);
  progressed();
  await work(task, task.control.signal).catch((error) => task.failures.push(sentence(error.message)));
  task.running = false;
  progressed();
  dispatchEvent(new Event("changed"));
}

export function cancelAll() {
  tasks.forEach((task) => task.control.abort());
  tasks.clear();
}

/** Uploads `items`, a promise of [{path, file}], to a bucket. An empty folder has no file. */
export const upload = (place, items, replace = false) =>
  start("Upload", async (task, signal) => {
    const all = await items;
    const total = all.reduce((sum, { file }) => sum + (file?.size ?? 0), 0);
    const [queue, existing] = [all.values(), []];
    let [stored, sent] = [0, 0];
    const show = () => {
      task.share = total ? sent / total : stored / all.length;
      task.detail = `${number(stored)} of ${count(all.length, "file")} · ${size(sent)} of ${size(total)}`;
      progressed();
    };
    async function send(item) {
      const { path, file } = item;
      let counted = 0;
      const onprogress = (loaded) => {
        [sent, counted] = [sent + loaded - counted, loaded];
        show();
      };
      try {
        const parameters = { ...place, path, replace: replace || !file };
        await put("/objects/content", parameters, file, { signal, onprogress });
        stored++;
        onprogress(file?.size ?? 0);
      } catch (error) {
        onprogress(0);
        if (error.status === 409 && error.message.startsWith(`${path} exists`)) existing.push(item);
        else if (!signal.aborted) task.failures.push(`${path}: ${error.message}`);
      }
    }
    async function worker() {
      for (const item of queue) if (!signal.aborted) await send(item);
    }
    task.title = `Upload ${all.length === 1 ? all[0].path : `to ${place.bucket}`}`;
    show();
    await Promise.all(Array.from({ length: AT_ONCE }, worker));
    if (!existing.length) return;
    const what = existing.length === 1 ? `${existing[0].path} exists` : `${number(existing.length)} files exist`;
    task.question = { text: `${what} already.`, label: "Replace", run: () => upload(place, existing, true) };
  });

/** Sends requests to the admin API in turn, and repeats a recursive one until it has covered its folder. */
export function forAll(title, path, bodies) {
  start(title, async (task, signal) => {
    let done = 0;
    for (const body of bodies) {
      const failed = ({ message }) => ({ done: 0, next: "", failures: { [body.path]: message } });
      let after = "";
      do {
        if (signal.aborted) return;
        const reply = await post(path, { ...body, after }).catch(failed);
        [done, after] = [done + reply.done, reply.next];
        task.failures.push(...Object.entries(reply.failures).map(([file, error]) => `${file}: ${error}`));
        task.detail = count(done, "file");
        progressed();
      } while (after);
    }
  });
}

function row(task) {
  const { title, detail, share, failures, running, question, control } = task;
  const dismiss = () => {
    tasks.delete(task);
    progressed();
  };
  const answer = () => {
    if (failures.length) task.question = null;
    else dismiss();
    question.run();
  };
  const isCancelled = control.signal.aborted;
  const tone = running ? "info" : failures.length ? "critical" : question || isCancelled ? "warning" : "good";
  const state = running ? "" : isCancelled ? "Cancelled" : failures.length ? `${number(failures.length)} failed` : !question && "Done";
  return h(`li.${tone}`,
    h("header", icon(tone), h("strong", title),
      running ? button("Cancel", () => control.abort()) : button("Dismiss", dismiss, { symbol: "close" })),
    running && share !== undefined && meter(share),
    note([state, detail].filter(Boolean).join(" · ")),
    failures.slice(0, FAILURES_SHOWN).map((failure) => h("p.error", failure)),
    question && h("header", h("span", question.text), button(question.label, answer)));
}

export const panel = () =>
  tasks.size > 0 && h("section.card", { id: "tasks", "aria-label": "Transfers" }, h("ul", [...tasks].map(row)));

addEventListener("beforeunload", (event) => {
  if ([...tasks].some((task) => task.running)) event.preventDefault();
});
