"""Generates the OpenAPI 3.1 description of the admin API from its routes."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Annotated, Any

import msgspec

from cfs.fs.console.routing import Explanation, Failure, Input, Route
from cfs.fs.node.version import VERSION
from cfs.net.http.message import Response

_FAILURES = {
    "400": "The request is invalid.",
    "401": "The token is missing, unknown, expired or revoked.",
    "403": "The token's role, or the user, may not do this.",
    "404": "The object does not exist.",
    "409": "The cluster refuses this in its current state.",
    "416": "The file ends before the range.",
    "431": "The query or the headers are too long.",
    "503": "The cluster did not answer in time. An action may still take effect.",
}
_FILE: dict[str, Any] = {"content": {"application/octet-stream": {}}}
_NEEDS = {
    "user": "Needs the session of an S3 key, or the role administrator.",
    "anybody": "Needs no token.",
}


class ActionOptions(Input, frozen=True, kw_only=True):
    """The query parameters of every action."""

    explain: Annotated[
        bool, msgspec.Meta(description="Only return the equivalent command, and change nothing.")
    ] = False


def describe(routes: Sequence[Route]) -> dict[str, Any]:
    """Return the OpenAPI document."""
    types: list[type] = [Explanation, Failure, ActionOptions]
    types += [kind for route in routes for kind in (route.request, route.reply)]
    types = [kind for kind in types if kind is not Response]
    references, components = msgspec.json.schema_components(
        types, ref_template="#/components/schemas/{name}"
    )
    schemas: dict[type, Any] = dict(zip(types, references, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        operation = _operation(route, schemas, components)
        paths.setdefault(route.path, {})[route.method.lower()] = operation
    return {
        "openapi": "3.1.0",
        "info": {"title": "CFS admin API", "version": VERSION},
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _operation(
    route: Route, schemas: dict[type, Any], components: dict[str, Any]
) -> dict[str, Any]:
    summary, _, more = (inspect.getdoc(route.run) or "").partition("\n\n")
    reply, in_query = schemas.get(route.reply), route.request
    body: dict[str, Any] = {"requestBody": _FILE} if route.method == "PUT" else {}
    if route.command is not None:
        reply, in_query = {"anyOf": [reply, schemas[Explanation]]}, ActionOptions
        required = any(field.required for field in msgspec.structs.fields(route.request))
        body = {"requestBody": {"required": required, **_content(schemas[route.request])}}
    query = components[schemas[in_query]["$ref"].rpartition("/")[2]]
    success = _content(reply, "text/csv") if route.reply is str else _content(reply)
    successes = {"200": {"description": "Success.", **(success if reply else _FILE)}}
    if reply is None:
        successes["206"] = {"description": "The range that was asked for.", **_FILE}
    needs = _NEEDS.get(route.role, f"Needs the role {route.role}.")
    return {
        "operationId": route.run.__name__,
        "summary": summary,
        "description": f"{more}\n\n{needs}".strip(),
        **({"security": []} if route.role == "anybody" else {}),
        "tags": [route.run.__module__.rpartition(".")[2]],
        "x-role": route.role,
        "parameters": [
            {"name": name, "in": "query", "required": name in query["required"], "schema": schema}
            for name, schema in query["properties"].items()
        ],
        **body,
        "responses": {
            **successes,
            **{
                status: {"description": text, **_content(schemas[Failure])}
                for status, text in _FAILURES.items()
            },
        },
    }


def _content(schema: Any, kind: str = "application/json") -> dict[str, Any]:
    return {"content": {kind: {"schema": schema}}}
