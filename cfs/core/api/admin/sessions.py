"""Administrative commands for the sessions of silent clients."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.request import Done, Request, Rules

_FEATURE = "keeping silent sessions"


class SessionRow(msgspec.Struct, frozen=True, kw_only=True):
    """A silent session, with the numbers of files and directories that it holds."""

    session: int
    client: str
    silent_s: int
    changing: int
    """Those on which it may have unstored changes."""
    locked: int
    open: int


class SilentUsage(msgspec.Struct, frozen=True, kw_only=True):
    """The space and quota that a silent session keeps for removed or unfinished files."""

    session: int
    client: str
    silent_s: int
    files: int
    bytes: int


class Sessions(msgspec.Struct, frozen=True, kw_only=True):
    """The silent sessions, the longest silent first, and the shards that did not answer."""

    sessions: tuple[SessionRow, ...]
    is_truncated: bool = False
    silent_shards: tuple[int, ...] = ()


class SessionList(Request[Sessions], frozen=True, kw_only=True):
    """List the sessions of silent clients."""

    RULES = Rules(
        "session_list",
        role="operator",
        audited=False,
        level=levels.SILENT_SESSIONS,
        feature=_FEATURE,
    )


class SessionEnd(Request[Done], frozen=True, kw_only=True):
    """End a silent session. Raises NotFound, or Refused if its client is not silent."""

    RULES = Rules("session_end", level=levels.SILENT_SESSIONS, feature=_FEATURE)

    session: int
