"""Checks, authorises and dispatches the console's HTTP requests.

Only the page's own files, the manual, the OpenAPI description and the routes for `anybody` are
public. The others need a bearer token: an API token, which the root leader checks each time, so a
revocation is immediate, or the session of an S3 key. There are no cookies, so another site cannot
make a browser act for its user. A request for an unknown host name is refused, which defeats DNS
rebinding. A stored file is only ever sent as an attachment that a browser will not render.
"""

from __future__ import annotations

import errno
import json
import re
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import msgspec
import trio

from cfs.core.api import admin, audit
from cfs.core.errors import CfsError, DeadlineExceeded, Malformed, NotFound, Refused, Retryable
from cfs.fs.console import manual_site, openapi, tickets
from cfs.fs.console.api import (
    access,
    buckets,
    classes,
    data,
    files,
    health,
    key_sessions,
    objects,
    operations,
    single_sign_on,
    users,
    volumes,
)
from cfs.fs.console.cluster import QUICK_S, Cluster
from cfs.fs.console.local_tokens import LocalTokens
from cfs.fs.console.routing import Call, Explanation, Failure, Route, UserCall, Visit
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.net.http.message import BadRequest, Request, Response
from cfs.net.log import LOG

ROUTES = (
    *health.routes,
    *operations.routes,
    *files.routes,
    *data.routes,
    *classes.routes,
    *volumes.routes,
    *buckets.routes,
    *users.routes,
    *objects.routes,
    *access.routes,
    *key_sessions.routes,
    *single_sign_on.routes,
)
STATIC = Path(__file__).with_name("static")
BODY_MAX = 256 << 10
"""The largest JSON body: a bucket policy of 64 KiB, escaped."""
CHECK_S = 30.0
"""How long the check of a token waits for a root leader, except for the polled status."""
JSON = "application/json"
_TYPES = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
}
_HEADERS = {
    "cache-control": "no-store",
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'"
    ),
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "same-origin",
    "x-content-type-options": "nosniff",
}
_ATTACHMENT = {
    **_HEADERS,
    "content-security-policy": "sandbox; default-src 'none'; frame-ancestors 'none'",
    "content-type": "application/octet-stream",
}
_S3_STATUSES = {403: 403, 404: 404, 405: 409, 409: 409, 412: 409, 416: 416, 500: 502, 503: 503}
_NO_LEADER = (
    "no root leader answers, so the metadata quorum may be lost: start the metadata nodes that are "
    "down (cfs status names them)"
)
_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([\w.-]+?)\.?)(?::\d+)?")


class Handler:
    """Answers requests that are addressed to one of `names`, or to an IP address."""

    def __init__(self, cluster: Cluster, names: Iterable[str], tokens: LocalTokens) -> None:
        self._tokens = tokens
        self._cluster = cluster
        self._names = {name.lower() for name in names}
        self._public = {
            f"/{file.relative_to(STATIC)}": (_TYPES[file.suffix], file.read_bytes())
            for file in STATIC.rglob("*")
            if file.suffix in _TYPES
        }
        self._public["/"] = self._public["/index.html"]
        self._public["/openapi.json"] = JSON, json.dumps(openapi.describe(ROUTES)).encode()

    async def answer(self, request: Request) -> Response:
        """Answer one request. Every failure is a JSON object with the field `error`."""
        try:
            self._check_origin(request.headers)
            if request.path in self._public and request.method in {"GET", "HEAD"}:
                return _response(200, *self._public[request.path])
            if request.path.startswith(manual_site.PREFIX) and request.method in {"GET", "HEAD"}:
                return await trio.to_thread.run_sync(manual_site.answer, request.path)
            routes = {route.method: route for route in ROUTES if route.path == request.path}
            if not routes:
                return refuse(404, "there is no such route; see /openapi.json")
            if request.method not in routes:
                allowed = ", ".join(routes)
                return _json(405, Failure(error=f"this route takes {allowed}"), {"allow": allowed})
            return await self._run(routes[request.method], request)
        except UnicodeEncodeError:
            return refuse(400, "a name is not valid UTF-8, which this request needs; rename it")
        except CfsError as error:
            return refuse(_status_of(error), str(error))

    def _check_origin(self, headers: Mapping[str, str]) -> None:
        host = headers.get("host", "").lower()
        name = "".join(match.groups("")) if (match := _HOST.fullmatch(host)) else ""
        if name not in self._names and not _is_address(name):
            raise BadRequest(421, "the console has another host name; add this one with --domain")
        if headers.get("origin") not in (None, f"http://{host}", f"https://{host}"):
            raise BadRequest(403, "the request comes from another site; open the console itself")

    async def _run(self, route: Route, request: Request) -> Response:
        call = await self._authorise(route, request)
        pairs = parse_qsl(request.query, keep_blank_values=True, errors="surrogateescape")
        if len(query := dict(pairs)) != len(pairs):
            raise BadRequest(400, "a query parameter is repeated; send each once")
        if route.command is None:
            reply = await route.run(call, _convert(query, route.request, strict=False))
        else:
            options = _convert(query, openapi.ActionOptions, strict=False)
            arguments = _convert(await _read_body(request), route.request, strict=True)
            call = await self._authorise(route, request)  # the client can delay the body for long
            if options.explain:
                return _json(200, Explanation(command=route.command(arguments)))
            reply = await route.run(call, arguments)
        if isinstance(reply, access.Session):
            reply = msgspec.structs.replace(reply, secret=self._tokens.wrap(reply.secret))
        if isinstance(reply, Response):
            reply.headers = {"content-disposition": "attachment", **reply.headers, **_ATTACHMENT}
            return reply
        if isinstance(reply, str):
            return _response(200, "text/csv", reply.encode(), {"content-disposition": "attachment"})
        return _json(200, reply)

    async def _authorise(self, route: Route, request: Request) -> Call | Visit:
        cluster, tokens = self._cluster, self._tokens
        via = "console" if request.headers.get("sec-fetch-site") == "same-origin" else "api"

        def actor(user: str) -> audit.Actor:
            return audit.Actor(user=user, via=via, address=request.peer)

        if route.role == "anybody":
            return Visit(cluster=cluster, http=request, actor=actor(""), tokens=tokens)
        scheme, _, secret = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer" or not secret:
            raise BadRequest(401, "a token is needed: send the header Authorization: Bearer TOKEN")
        secret = tokens.unwrap(secret)
        user_call = partial(UserCall, cluster=cluster, http=request, tokens=tokens, secret=secret)
        needed = "administrator" if route.role == "user" else route.role
        if secret.startswith(tickets.SESSION):
            key = await key_sessions.key_of_session(cluster, secret)
            if route.role != "user":
                reason = f"{route.method} {route.path} needs the role {needed}, not an S3 key"
                raise self._deny(403, "api_request", actor(key.user), reason)
            return user_call(actor=actor(key.user), holder=key)
        token = await self._check(route, secret, actor)
        call = Call(cluster=cluster, token=token, secret=secret, actor=actor(token.name))
        if not call.may(needed):
            reason = f"{route.method} {route.path} needs the role {needed}, not {token.role}"
            raise self._deny(403, "api_request", call.actor, reason)
        return user_call(actor=call.actor, holder=token) if route.role == "user" else call

    async def _check(
        self, route: Route, secret: str, actor: Callable[[str], audit.Actor]
    ) -> admin.ApiToken:
        try:
            check = admin.ApiTokenCheck(secret=secret)
            timeout_s = QUICK_S if route.run is health.get_status else CHECK_S
            token = await self._cluster.command(check, actor(""), timeout_s)
        except CfsError as error:
            if isinstance(error, Refused) and "user" in error.detail:
                user = actor(error.detail["user"])
                raise self._deny(401, audit.SIGN_IN, user, str(error)) from None
            LOG.warning("token_not_checked", error=str(error))
            raise BadRequest(503, _NO_LEADER) from None
        if token.link and route.run is not access.sign_in:
            reason = "a sign-in link is not an API token"
            raise self._deny(401, audit.SIGN_IN, actor(token.name), reason)
        return token

    def _deny(self, status: int, action: str, actor: audit.Actor, reason: str) -> BadRequest:
        self._cluster.audit.report_limited(
            audit.Action(name=action, outcome=audit.DENIED, actor=actor, detail=reason)
        )
        return BadRequest(status, f"{reason}; get another token with cfs console")


def refuse(status: int, reason: str, _request_id: str = "") -> Response:
    """Build an error response."""
    challenge = {"www-authenticate": "Bearer"} if status == 401 else None
    return _json(status, Failure(error=reason), challenge)


async def _read_body(request: Request) -> Any:
    # Unlike msgspec, `json` keeps the lone surrogates that stand for a file name's raw bytes.
    try:
        return json.loads(await request.body.read(BODY_MAX) or b"{}")
    except (ValueError, RecursionError):
        raise BadRequest(400, "the body is not valid JSON; see /openapi.json") from None


def _convert(value: Any, kind: type, *, strict: bool) -> Any:
    try:
        return msgspec.convert(value, kind, strict=strict)
    except (msgspec.ValidationError, OverflowError) as error:
        raise BadRequest(400, f"{error}; see /openapi.json") from None


def _status_of(error: CfsError) -> int:
    if isinstance(error, BadRequest):
        return error.status
    if isinstance(error, S3Error):
        return _S3_STATUSES.get(error.status, 400)
    if isinstance(error, DeadlineExceeded | Retryable) or error.errno == errno.ETIMEDOUT:
        return 503
    if isinstance(error, NotFound) or error.errno == errno.ENOENT:
        return 404
    if isinstance(error, Malformed):
        return 400
    return 502 if type(error) is CfsError else 409


def _is_address(name: str) -> bool:
    try:
        ip_address(name)
    except ValueError:
        return False
    return True


def _json(status: int, reply: object, headers: Mapping[str, str] | None = None) -> Response:
    return _response(status, JSON, json.dumps(msgspec.to_builtins(reply)).encode() + b"\n", headers)


def _response(
    status: int, kind: str, body: bytes, headers: Mapping[str, str] | None = None
) -> Response:
    all_headers = {**_HEADERS, "content-type": f"{kind}; charset=utf-8", **(headers or {})}
    return Response(status=status, headers=all_headers, body=body)
