// Gateways, service addresses and the directories that they serve.

import { action } from "../actions.js";
import { get, may } from "../api.js";
import { h } from "../dom.js";
import { count } from "../format.js";
import { badge, card, code, empty, fileName, note, table } from "../widgets.js";

export const title = "Gateways";
export const everyS = 10;
export const load = async () => ({ shares: may("operator") && (await get("/shares")) });

const service = ({ protocol, listen, clients, error }) =>
  h("div.service", h("span.tag", protocol.toUpperCase()), listen,
    h("span.note", { title: clients.join(", ") }, count(clients.length, "client")),
    h("span.error", error));

const forget = ({ name, state }) =>
  state === "down" && action("Forget", {
    title: `Forget ${name}?`, path: "/gateways/forget", body: { name },
    text: "The cluster stops reporting it as down. It reappears if it starts again.",
  });

function shares({ nfs, smb, s3 }) {
  const access = (share) => (share.read_only ? "Read-only" : "Read and write");
  const rows = [
    ...nfs.map((e) => ({ ...e, protocol: "NFS", name: e.network, access: access(e) })),
    ...smb.map((share) => ({ ...share, protocol: "SMB", access: access(share) })),
    ...s3.map((b) => ({ ...b, protocol: "S3", access: b.public ? "Public" : "By key or policy" })),
  ];
  return table(rows, {
    Directory: (row) => fileName("directory", row.path || `/${row.name}`),
    Protocol: (row) => h("span.tag", row.protocol),
    "Name or network": (row) => row.name,
    Access: (row) => row.access,
  }, note("There are no NFS exports, SMB shares or bucket settings."));
}

export const render = ({ status, data }) => [
  card("All gateways", table(status.gateways, {
    Name: (gateway) => [h("strong", gateway.name), h("p.error", gateway.error)],
    State: (gateway) => badge(gateway.state),
    Protocols: (gateway) => h("div", gateway.services.map(service)),
    Version: (gateway) => gateway.version,
    Actions: forget,
  }, empty("gateways", "No gateway is reporting", code("cfs serve gateway"), " serves S3, NFS and SMB. ",
    "The S3 address of ", code("cfs up"), " is served by its mount, and is not listed here."))),
  status.service_addresses.length > 0 && card("Service addresses", table(status.service_addresses, {
    Address: (row) => row.address,
    "Served by": (row) => row.gateway || badge("unserved"),
  })),
  data.shares && card("Exports, shares and buckets", shares(data.shares)),
];
