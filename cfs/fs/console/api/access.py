"""Routes for sessions, tokens and the audit log."""

from __future__ import annotations

from typing import Annotated

import msgspec

from cfs.core.api import admin, audit
from cfs.core.errors import Corrupt
from cfs.fs.console.cluster import COMMAND_S
from cfs.fs.console.routing import Call, Input, Name, Number, Routes, duration, shell
from cfs.fs.display.audit_log import PAGE, Verifier, as_csv

routes = Routes()


class NewToken(Input, frozen=True, kw_only=True):
    """The name, role and lifetime of a token."""

    name: Name
    role: admin.ApiRole = "viewer"
    valid_s: Number = 30 * 86_400


class TokenId(Input, frozen=True, kw_only=True):
    """The id of a token."""

    token_id: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{16}$")]


class AuditRange(Input, frozen=True, kw_only=True):
    """The entries after number `after`, or else the newest ones."""

    after: Number | None = None
    limit: Annotated[int, msgspec.Meta(ge=1, le=PAGE)] = PAGE


class Session(msgspec.Struct, frozen=True, kw_only=True):
    """The token for further requests. At a console on loopback, it works until that stops."""

    token: admin.ApiToken
    secret: str
    from_link: bool


class Verification(msgspec.Struct, frozen=True, kw_only=True):
    """The result of checking the hash chain; `anchor` names the last entry that passed."""

    intact: bool
    entries: int
    anchor: str
    error: str


@routes.query("/session", "viewer")
async def get_session(call: Call, _request: Input) -> admin.ApiToken:
    """Get the name, role and expiry of the calling token."""
    return call.token


@routes.action("/session", "viewer", lambda _: shell("console"))
async def sign_in(call: Call, _request: Input) -> Session:
    """Sign in to the console, exchanging the secret of a sign-in link for a token."""
    if not call.token.link:  # it can be repeated, so it must not be able to flood the audit log
        action = audit.Action(name=audit.SIGN_IN, outcome=audit.OK, actor=call.actor)
        call.cluster.audit.report_limited(action)
        return Session(token=call.token, secret=call.secret, from_link=False)
    new = await call.command(admin.SignIn(secret=call.secret))
    return Session(token=new.token, secret=new.secret, from_link=True)


@routes.action("/session/revoke", "viewer", lambda _: shell("admin token revoke", "ID"))
async def sign_out(call: Call, _request: Input) -> admin.ApiToken:
    """Revoke the calling token."""
    own = admin.ApiTokenRevoke(token_id=call.token.token_id)
    return await call.cluster.command(own, call.actor, COMMAND_S)  # every role may do this


@routes.query("/tokens", "administrator")
async def list_tokens(call: Call, _request: Input) -> admin.ApiTokens:
    """List the tokens, without their secrets."""
    return await call.command(admin.ApiTokenList())


@routes.action(
    "/tokens",
    "administrator",
    lambda r: shell(f"admin token create --role {r.role} --valid {duration(r.valid_s)}", r.name),
)
async def create_token(call: Call, request: NewToken) -> admin.ApiSecret:
    """Create a token that is valid for at most 366 days."""
    command = admin.ApiTokenCreate(name=request.name, role=request.role, valid_s=request.valid_s)
    return await call.command(command)


@routes.action("/tokens/revoke", "administrator", lambda r: shell("admin token revoke", r.token_id))
async def revoke_token(call: Call, request: TokenId) -> admin.ApiToken:
    """Revoke a token."""
    return await call.command(admin.ApiTokenRevoke(token_id=request.token_id))


@routes.query("/audit", "administrator")
async def list_audit_entries(call: Call, request: AuditRange) -> admin.AuditPage:
    """List one page of the audit log."""
    return await call.command(admin.AuditList(after=request.after, limit=request.limit))


@routes.query("/audit.csv", "administrator")
async def export_audit_entries(call: Call, request: AuditRange) -> str:
    """Export one page of the audit log as CSV."""
    return as_csv((await list_audit_entries(call, request)).entries)


@routes.query("/audit/verification", "administrator")
async def verify_audit_log(call: Call, _request: Input) -> Verification:
    """Check the hash chain of the whole audit log."""
    verifier, error = Verifier(), ""
    try:
        while not verifier.done:
            verifier.add(await call.command(verifier.request))
    except Corrupt as damage:
        error = str(damage)
    return Verification(
        intact=not error, entries=verifier.count, anchor=verifier.anchor, error=error
    )
