// Nodes and their disks, by failure domain.

import { action, field } from "../actions.js";
import { get } from "../api.js";
import { h } from "../dom.js";
import { count, dateTime, duration, size } from "../format.js";
import { badge, facts, fullness, note, toneOf } from "../widgets.js";
import { replicasCard } from "./replicas.js";

export const title = "Nodes and disks";
export const everyS = 2;
export const optionalData = true;
export const load = () => get("/nodes/maintenance");

const maintenance = ({ name, state }, outage) =>
  outage
    ? action("End maintenance", {
      title: `End the maintenance of ${outage.machine}?`, path: "/nodes/maintenance/end",
      body: { name }, text: "If it is still down, its data is rebuilt on other machines.",
    })
    : state !== "out" && action("Maintenance", {
      title: `Put the machine of ${name} into maintenance?`, path: "/nodes/maintenance",
      text: "Other machines take over its work, and its data is not rebuilt while it is down.",
      fields: () => field("Hours", "hours", { type: "number", min: 0.1, max: 168, step: "any", value: 2 }),
      body: ({ hours }) => ({ name, duration_s: Math.round(hours * 3600) }),
      done: ({ machine }) => `${machine} is in maintenance`,
    });

function outageNote({ until_ms, leads, addresses }) {
  const left = [...(leads ? [count(leads, "Raft group")] : []), ...addresses].join(", ");
  return note(`In maintenance until ${dateTime(until_ms)} · ${left ? `Handing over ${left}` : "Can be stopped"}`);
}

const actions = ({ name, state }) => [
  state === "in" && action("Drain", {
    title: `Drain ${name}?`, path: "/nodes/drain", body: { name }, danger: true,
    text: "Everything on it moves to other nodes. Redundancy does not drop meanwhile.",
    done: (job) => `Job ${job.id} is draining ${name}`,
  }),
  state === "draining" && action("Return to service", {
    title: `Return ${name} to service?`, path: "/nodes/undrain", body: { name },
    text: "The drain stops, and the node accepts data again.",
  }),
  ["draining", "out"].includes(state) && action("Remove", {
    title: `Remove ${name}?`, path: "/nodes/remove", body: { name }, role: "administrator",
    text: "Its certificates are revoked. This cannot be undone.", danger: true, confirm: name,
  }),
];

const diskAction = ({ name }, { name: disk, draining }) =>
  draining
    ? action("Keep", {
      title: `Keep ${disk} of ${name}?`, path: "/disks/undrain", body: { name, disk },
      text: "The drain stops, and the disk accepts data again.",
    })
    : action("Empty", {
      title: `Drain ${disk} of ${name}?`, path: "/disks/drain", body: { name, disk }, danger: true,
      text: "Its data moves to the node's other disks. The node then stops using it.",
      done: (job) => `Job ${job.id} is draining ${disk}`,
    });

const diskRow = (node, disk) =>
  h("div.disk", h("span", { title: disk.name }, disk.name),
    disk.usable
      ? h("span", disk.draining ? badge("draining") : `${size(disk.free)} free`, " ",
        node.disks.length > 1 && diskAction(node, disk))
      : badge("failed"),
    fullness(1 - disk.free / disk.size));

function nodeCard(node, windows) {
  const outage = windows.find(({ nodes }) => nodes.includes(node.name));
  const silence = node.seen_ms_ago === null
    ? "No heartbeat"
    : ["down", "out"].includes(node.state) && `Silent for ${duration(node.seen_ms_ago / 1000)}`;
  const role = node.root_leader ? "Root leader" : node.role === "meta" ? "Metadata" : "Storage";
  return h(`article.card.node.${toneOf(node.state)}`,
    h("header", h("h3", node.name), badge(node.state, node.state === "in" ? "online" : node.state)),
    note(`${role} · ${node.address}`),
    node.version && facts({ Stored: size(node.stored), Memory: size(node.memory), Version: node.version }),
    node.replicas > 0 && note(`Leads ${node.leads} of ${node.replicas} Raft groups`),
    outage && outageNote(outage),
    node.disks.map((disk) => diskRow(node, disk)),
    h("footer", silence ? h("span.error", silence) : note(`Domain ${node.domain}`),
      maintenance(node, outage), actions(node)));
}

export function render({ status, data }) {
  const domains = Map.groupBy(status.nodes, (node) => node.domain);
  const groupOf = ({ domain }) =>
    domain.split("/").slice(0, -1).join(" / ") ||
    (domains.get(domain).length > 1 ? domain : "One node per failure domain");
  const groups = [...Map.groupBy(status.nodes, groupOf)];
  groups.sort(([a], [b]) => a.localeCompare(b, "en", { numeric: true }));
  return [replicasCard(status), h("div.columns", groups.map(([name, nodes]) => {
    const online = nodes.filter((node) => ["in", "draining"].includes(node.state)).length;
    return h("section.domain",
      h("header", h("h2", name), note(`${online} of ${nodes.length} online`)),
      h("div.cards", nodes.map((node) => nodeCard(node, data?.windows ?? []))));
  }))];
}
