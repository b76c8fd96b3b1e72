"""Administrative commands for garbage collection."""

from __future__ import annotations

import msgspec

from cfs.core.api.admin.request import Done, Request, Rules


class RoundRow(msgspec.Struct, frozen=True, kw_only=True):
    """A garbage collection round: its segment count and the nodes yet to delete them."""

    round: int
    phase: str
    segments: int
    pending: tuple[int, ...]


class Rounds(msgspec.Struct, frozen=True, kw_only=True):
    """The open garbage collection rounds, oldest first."""

    rounds: tuple[RoundRow, ...]


class RoundList(Request[Rounds], frozen=True, kw_only=True):
    """List the open garbage collection rounds."""

    RULES = Rules("round_list", audited=False)


class Collect(Request[Done], frozen=True, kw_only=True):
    """Start a garbage collection pass now."""

    RULES = Rules("collect")
