// The number of metadata replicas, as a card of the view of nodes.

import { action } from "../actions.js";
import { h } from "../dom.js";
import { count } from "../format.js";
import { card } from "../widgets.js";
import { tolerance } from "./overview.js";

const EFFECTS = {
  3: "The metadata then survives the loss of only one metadata node.",
  5: "The metadata then survives the loss of two metadata nodes. This needs five of them.",
};

const change = (value) =>
  action(`Keep ${value} replicas`, {
    title: `Keep ${value} replicas of the metadata?`, text: EFFECTS[value], danger: value === 3,
    path: "/settings", body: { name: "meta_replicas", value }, role: "administrator",
    done: () => `The root group and all shards are changing to ${value} replicas`,
  });

export const replicasCard = (status) =>
  card("Metadata replicas",
    h("p", `The cluster keeps ${count(status.metadata_replicas, "replica")} of its metadata. `,
      tolerance(status)),
    change(status.metadata_replicas > 3 ? 3 : 5));
