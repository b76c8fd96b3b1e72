"""Routes for signing in through an OIDC provider.

The page keeps the flow's verifier in its tab, sends the browser to the provider, and posts the code
with which it returns. A rule with a role yields an API token, and one with a user a temporary key.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Annotated

import msgspec

from cfs.core.api import admin, audit
from cfs.core.errors import NotFound, Refused
from cfs.fs.console.api.access import Session
from cfs.fs.console.api.key_sessions import KeySession, begin_session
from cfs.fs.console.routing import Input, Routes, Visit, shell
from cfs.fs.gateway.s3.auth.web_identity import admit
from cfs.fs.oidc import code_flow
from cfs.net.http.message import BadRequest

routes = Routes()
SIGN_IN = admin.OidcSignIn.RULES.name
WAIT_S = 30.0
_Text = Annotated[str, msgspec.Meta(max_length=8192, pattern="^[ -~]*$")]


class Providers(msgspec.Struct, frozen=True, kw_only=True):
    """The names of the providers at which a person can sign in."""

    providers: list[str]


class _Flow(Input, frozen=True, kw_only=True):
    """A provider, and the address of the console's page, which must be registered there."""

    provider: _Text
    redirect_uri: _Text


class FlowStart(_Flow, frozen=True, kw_only=True):
    """A provider and the console's page. With `ask_again`, the provider asks for the password."""

    ask_again: bool = False


class FlowEnd(_Flow, frozen=True, kw_only=True):
    """The verifier from the start of a flow, and the parameters of the provider's redirect."""

    verifier: _Text
    state: _Text
    code: _Text
    iss: _Text = ""


class SignedIn(msgspec.Struct, frozen=True, kw_only=True):
    """A session with a role, one for a user's files, or both. An administrator gets only the first.

    A visit to `sign_out_url`, if there is one, ends the browser's session at the provider.
    """

    with_role: Session | None = None
    with_files: KeySession | None = None
    sign_out_url: str = ""


@routes.query("/session/providers", "anybody")
async def list_providers(visit: Visit, _request: Input) -> Providers:
    """List the providers for single sign-on."""
    table = (await visit.cluster.s3.access()).oidc
    return Providers(providers=[one.name for one in table.providers if one.client_id])


@routes.action("/session/provider/start", "anybody", lambda _: shell("console"))
async def start_single_sign_on(visit: Visit, request: FlowStart) -> admin.OidcFlow:
    """Get the address of a provider's sign-in page."""
    host = visit.http.headers.get("host", "").lower()
    if not request.redirect_uri.lower().startswith((f"http://{host}/", f"https://{host}/")):
        raise BadRequest(400, "redirect_uri is not at this console; send the page's own address")
    start = admin.OidcStart(provider=request.provider, redirect_uri=request.redirect_uri)
    flow = await visit.cluster.command(start, visit.actor, WAIT_S)
    if request.ask_again:
        return msgspec.structs.replace(flow, url=code_flow.with_login(flow.url))
    return flow


@routes.action("/session/provider", "anybody", lambda _: shell("console"))
async def finish_single_sign_on(visit: Visit, request: FlowEnd) -> SignedIn:
    """Sign in with the code from a provider."""
    cluster, actor = visit.cluster, visit.actor
    try:
        person = await cluster.command(admin.OidcRedeem(**admin.plain(request)), actor, WAIT_S)
        actor = msgspec.structs.replace(actor, user=person.name)
        if not person.console_rule:
            files = await _with_files(visit, actor, request.provider, person)
            return SignedIn(with_files=files, sign_out_url=person.sign_out_url)
    except (NotFound, Refused) as error:
        cluster.audit.report_limited(
            audit.Action(name=SIGN_IN, outcome=audit.DENIED, actor=actor, detail=str(error))
        )
        raise BadRequest(403, str(error)) from None
    command = admin.OidcSignIn(
        name=person.name, subject=person.subject, rule=person.console_rule, stamp=person.stamp
    )
    new = await cluster.command(command, actor)
    secret = visit.tokens.wrap(new.secret)
    session = Session(token=new.token, secret=secret, from_link=True)
    own_files = None
    if new.token.role != "administrator":
        with suppress(Refused):  # no rule makes the person a user
            own_files = await _with_files(visit, actor, request.provider, person)
    return SignedIn(with_role=session, with_files=own_files, sign_out_url=person.sign_out_url)


async def _with_files(
    visit: Visit, actor: audit.Actor, name: str, person: admin.OidcPerson
) -> KeySession:
    cluster, claims = visit.cluster, json.loads(person.claims)
    access = await cluster.s3.access(age_s=0)
    provider = access.oidc.provider(name)
    if provider is None or provider.issuer != claims["iss"]:
        raise Refused(f"provider {name} has just been changed; try again")
    admission = await admit(access, provider, claims)
    key = await cluster.s3.credentials.federate(admission, "console", provider.valid_s, "")
    arguments = audit.describe({"subject": person.subject, "rule": admission.rule.name})
    cluster.audit.report_limited(
        audit.Action(name=SIGN_IN, outcome=audit.OK, actor=actor, arguments=arguments)
    )
    return await begin_session(visit, key)
