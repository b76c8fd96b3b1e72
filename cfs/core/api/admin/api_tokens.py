"""Administrative commands for the tokens of the admin API and the console."""

from __future__ import annotations

import msgspec

from cfs.core.api.admin.request import ApiRole, Done, Request, Rules

SIGN_OUTS_LEVEL = 13
"""From this level, the root group records the sign-outs from the file browser."""


class ApiToken(msgspec.Struct, frozen=True, kw_only=True):
    """An API token without its secret; `state` is `valid`, `expired` or `revoked`."""

    token_id: str
    name: str
    role: ApiRole
    created_ms: int
    expires_ms: int
    state: str
    link: bool


class ApiSecret(msgspec.Struct, frozen=True, kw_only=True):
    """An API token with its secret."""

    token: ApiToken
    secret: str


class ApiTokenCreate(Request[ApiSecret], frozen=True, kw_only=True):
    """Create an API token. Raises Refused if there are too many."""

    RULES = Rules("api_token_create")

    name: str
    role: ApiRole
    valid_s: int
    link: bool = False
    """Whether the secret is for a sign-in link: it works once, and only for `SignIn`."""


class ApiTokenRevoke(Request[ApiToken], frozen=True, kw_only=True):
    """Revoke an API token. Raises NotFound."""

    RULES = Rules("api_token_revoke")

    token_id: str


class ApiTokens(msgspec.Struct, frozen=True, kw_only=True):
    """The valid and the recently ended API tokens, oldest first."""

    tokens: tuple[ApiToken, ...]


class ApiTokenList(Request[ApiTokens], frozen=True, kw_only=True):
    """List the API tokens."""

    RULES = Rules("api_token_list", audited=False)


class ApiTokenCheck(Request[ApiToken], frozen=True, kw_only=True):
    """Return the valid API token that has this secret. Raises Refused."""

    RULES = Rules("api_token_check", audited=False)

    secret: str


class SignIn(Request[ApiSecret], frozen=True, kw_only=True):
    """Start a console session. The secret of a sign-in link is replaced. Raises Refused."""

    RULES = Rules("sign_in", role="viewer")

    secret: str


class FileSession(msgspec.Struct, frozen=True, kw_only=True):
    """A session of the console's file browser, which a console has verified."""

    user: str
    session_id: bytes
    began_ms: int
    expires_ms: int


class FileSessionState(msgspec.Struct, frozen=True, kw_only=True):
    """Whether a session of the file browser was signed out."""

    ended: bool


class FileSessionCheck(Request[FileSessionState], frozen=True, kw_only=True):
    """Ask whether a session of the file browser was signed out."""

    RULES = Rules("file_session_check", audited=False, level=SIGN_OUTS_LEVEL)

    session: FileSession


class FileSessionEnd(Request[Done], frozen=True, kw_only=True):
    """End a session of the file browser at all consoles of this site.

    Any user can repeat this, so the console audits it, within its limits.
    """

    RULES = Rules("file_session_end", audited=False, level=SIGN_OUTS_LEVEL)

    session: FileSession
