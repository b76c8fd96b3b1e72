// Background jobs and workers.

import { action } from "../actions.js";
import { get } from "../api.js";
import { h } from "../dom.js";
import { count, duration, number, sentence, size } from "../format.js";
import { badge, card, empty, meter, note, table, time, toneOf } from "../widgets.js";

export const title = "Jobs";
export const everyS = 1;
export const load = () => get("/jobs");

const KINDS = {
  scrub: "Reads all stored data, verifies its checksums and repairs any damage.",
  fsck: "Checks the consistency of the metadata, and changes nothing.",
  rebalance: "Moves data between storage nodes in proportion to their weights.",
};
const VERBS = { running: ["pause", "cancel"], paused: ["resume", "cancel"], failed: ["resume", "cancel"] };
const EFFECTS = {
  pause: "The job keeps its progress until you resume it.",
  resume: "The job continues where it stopped.",
  cancel: "The job ends unfinished, and cannot be resumed.",
};

const start = ([kind, text]) =>
  action(`Start ${kind}`, {
    title: `Start ${kind}?`, text, path: "/jobs", body: { kind },
    done: (job) => `Job ${job.id} started`,
  });

const control = ({ id, kind }, verb) =>
  action(`${sentence(verb)} job`, {
    title: `${sentence(verb)} job ${id} (${kind})?`, text: EFFECTS[verb], path: "/jobs/control",
    body: { id, action: verb }, danger: verb === "cancel",
  });

const rollBack = ({ id }) =>
  action("Roll back", {
    title: `Roll back the upgrade (job ${id})?`, path: "/upgrade/abort", body: {}, danger: true,
    text: "The upgraded machines return to the old version, one wave at a time.",
    role: "administrator", done: () => `Job ${id} is rolling back`,
  });

// An upgrade cannot stop halfway.
const controls = (job) =>
  VERBS[job.state]?.map((verb) =>
    verb === "cancel" && job.kind === "upgrade" && job.state !== "failed" ? rollBack(job) : control(job, verb));

function progress(job) {
  const [amount, unit] = job.unit === "bytes" ? [size, ""] : [number, ` ${job.unit}`];
  const parts = [
    amount(job.done) + (job.total ? ` of ${amount(job.total)}` : "") + unit,
    job.state === "running" && job.eta_s !== null && `${duration(job.eta_s)} left`,
    job.findings && count(job.findings, "finding"),
  ];
  const share = job.state === "done" ? 1 : job.total && job.done / job.total;
  return h("div", meter(share, toneOf(job.state)), note(parts.filter(Boolean).join(" · ")));
}

const worker = ({ name, state, failing, detail }) =>
  h("div.worker", h("strong", name), badge(failing ? "failing" : state), note(detail));

export const render = ({ status, data }) => [
  card("Background jobs", table(data.jobs.toReversed(), {
    Job: (job) => [h("strong", `${sentence(job.kind)} #${job.id}`), note(job.last_error || job.message)],
    State: (job) => badge(job.state),
    Progress: progress,
    Started: (job) => h("div", time(job.started_ms), note(job.started_by)),
    Actions: controls,
  }, empty("jobs", "No jobs", "Repairs start automatically, and appear here.")),
  Object.entries(KINDS).map(start)),
  card("Workers", h("div.cards", status.workers.map(worker))),
];
