"""Cluster-control Raft commands that record scrub findings and cluster events."""

from __future__ import annotations

from typing import Annotated, ClassVar

from cfs.core.api.scrub import Finding
from cfs.core.levels import CODED_EVENTS, INVENTORIES, OVERFLOW_RESET, Since
from cfs.core.root.command import Command


class NoteFindings(Command, frozen=True, kw_only=True, tag="found"):
    """Record scrub findings. Returns how many were new."""

    findings: tuple[Finding, ...]
    now_ms: int


class NoteEvent(Command, frozen=True, kw_only=True, tag="event"):
    """Add an event that derives from no other command: free text, or a code with arguments."""

    kind: str
    text: str
    now_ms: int = 0
    code: Annotated[str, Since(CODED_EVENTS)] = ""
    arguments: Annotated[tuple[str, ...], Since(CODED_EVENTS)] = ()


class CloseFindings(Command, frozen=True, kw_only=True, tag="unfound"):
    """Close the scrub findings of these kinds that a full check did not reproduce.

    The check began at `before_ms`.

    `where` names the nodes that were checked; empty means all.
    """

    kinds: tuple[str, ...]
    before_ms: int
    where: tuple[str, ...] = ()


class AcceptLosses(Command, frozen=True, kw_only=True, tag="accept_losses"):
    """Stop reporting the lost segments that have open findings. Returns the number of those."""

    LEVEL: ClassVar[int] = INVENTORIES


class ResetOverflow(Command, frozen=True, kw_only=True, tag="reset_overflow"):
    """Forget how many findings were not recorded, provided that none is open."""

    LEVEL: ClassVar[int] = OVERFLOW_RESET
