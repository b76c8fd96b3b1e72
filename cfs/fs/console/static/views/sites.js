// Disaster recovery: replication to a second site, failover and backups.

import { action, checkbox } from "../actions.js";
import { get } from "../api.js";
import { h } from "../dom.js";
import { dateTime, duration, size } from "../format.js";
import { badge, card, code, empty, facts, icon, note, table, time } from "../widgets.js";

export const title = "Sites and backups";
export const everyS = 1;

export async function load() {
  const [site, backups] = await Promise.all([get("/site"), get("/backups")]);
  return { site, backups };
}

function actions(site, secondary) {
  const verb = site.paused ? "Resume" : "Pause";
  return [
    action(verb, {
      title: `${verb} replication?`, path: `/site/${verb.toLowerCase()}`,
      text: "While replication is paused, new writes exist only at the primary.",
    }),
    action("Fail over", {
      title: `Make ${secondary} the primary?`, path: "/site/failover", role: "administrator",
      text: "The current primary becomes read-only. If both sites are up, no data is lost.",
      danger: true, confirm: secondary,
      fields: () => site.role === "secondary" &&
        checkbox("If the primary is unreachable, accept the loss of unreplicated writes", "loss"),
      body: ({ loss }) => ({ site: secondary, accept_loss: Boolean(loss) }),
      done: ({ name }) => `${name} is now the primary`,
    }),
  ];
}

function replication(site, problems) {
  if (!site.peer) {
    return card("Replication", empty("sites", "This is the only site",
      code("cfs site invite"), " adds a second one, for disaster recovery."));
  }
  const [primary, secondary] = site.role === "primary" ? [site.name, site.peer] : [site.peer, site.name];
  const has = (kind) => problems.some((problem) => problem.kind === kind);
  const diverged = site.role === "diverged" || has("failback_due");
  const trouble = (diverged && "waits for cfs failback") || (site.full && "out of space") ||
    (site.paused && "paused") || (has("site_late") && "stalled");
  const box = (name, role) =>
    h("div.site", icon("sites"), h("strong", name), badge(role),
      note(name === site.name ? "This site" : "The other site"));
  return card("Replication", [
    h("div.pair", box(primary, "primary"),
      h(`div.flow.${trouble ? "warning" : "good"}`,
        h("strong", site.lag_ms === null ? "No copy yet" : `${duration(site.lag_ms / 1000)} behind`),
        h("i"), trouble || "replicating"),
      box(secondary, diverged ? "diverged" : "secondary")),
    facts({
      "Recovery point": site.recovery_point_ms ? dateTime(site.recovery_point_ms) : "None",
      "Rate limit": site.rate ? `${size(site.rate)}/s` : "None",
    }),
    note(site.summary),
  ], !diverged && actions(site, secondary));
}

const stateOf = (backup) =>
  ["running", "failing", "stale"].find((state) => backup[state]) ??
  (backup.taken_ms ? "current" : "waiting");

export const render = ({ status, data: { site, backups } }) => [
  replication(site, status.problems),
  card("Backups", table(backups.destinations, {
    Destination: (backup) => [h("strong", backup.location), note(backup.error)],
    State: (backup) => badge(stateOf(backup)),
    "Last backup": (backup) => (backup.taken_ms ? time(backup.taken_ms) : "Never"),
    Schedule: (backup) => (backup.every_s ? `Every ${duration(backup.every_s)}` : "Manual"),
  }, empty("snapshots", "No backups are on record", code("cfs backup"), " copies files out of the cluster.")),
  backups.restoring && badge("running", "restoring")),
];
