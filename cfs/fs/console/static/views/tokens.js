// API tokens and console sessions.

import { action, copyable, field, inform } from "../actions.js";
import { get, session } from "../api.js";
import { h } from "../dom.js";
import { dateTime } from "../format.js";
import { badge, card, code, note, table } from "../widgets.js";

export const title = "API tokens";
export const role = "administrator";
export const everyS = 10;
export const load = () => get("/tokens");

const create = () =>
  action("Create token", {
    title: "Create a token", path: "/tokens", role, primary: true,
    text: "Viewers see no file names. Operators also run jobs, take snapshots and restore files.",
    fields: () => [
      field("Name", "name", { value: "wall-display", maxlength: 64 }),
      h("label", "Role", h("select", { name: "role" },
        ["viewer", "operator", "administrator"].map((name) => h("option", name)))),
      field("Days until it expires", "days", { type: "number", min: 1, max: 366, value: 30 }),
    ],
    body: ({ days, ...rest }) => ({ ...rest, valid_s: days * 86_400 }),
    done({ secret }) {
      inform("Copy the token now", h("p", "It cannot be shown again."), copyable(code(secret)));
      return "Token created";
    },
  });

const revoke = ({ name, state, token_id }) =>
  state === "valid" && action("Revoke", {
    title: `Revoke the token of ${name}?`, path: "/tokens/revoke", body: { token_id }, role,
    text: "It stops working immediately.", danger: true, done: () => "Token revoked",
  });

export const render = ({ data }) =>
  card("Tokens and sessions", table(data.tokens.toReversed(), {
    Name: ({ name, token_id: id }) =>
      [h("strong", name), note(id, id === session.current.token.token_id && " · this session")],
    Role: (token) => token.role,
    State: (token) => badge(token.link && token.state === "valid" ? "unused link" : token.state),
    Expires: (token) => dateTime(token.expires_ms),
    Actions: revoke,
  }), h("a.button", { href: "openapi.json" }, "OpenAPI description"), create());
