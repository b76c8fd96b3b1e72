"""Adds up and describes the space and quota that the sessions of silent clients keep."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from cfs.core.api.admin import SilentUsage
from cfs.core.api.session import KeptSpace
from cfs.fs.display.escaping import one_line
from cfs.net.clocks import format_duration


def by_session(parts: Iterable[KeptSpace]) -> tuple[SilentUsage, ...]:
    """Add up the shards' reports; the session with the most bytes comes first."""
    sessions: defaultdict[int, list[KeptSpace]] = defaultdict(list)
    for part in parts:
        sessions[part.session].append(part)
    usages = (
        SilentUsage(
            session=session,
            client=own[0].client,
            silent_s=max(part.silent_s for part in own),
            files=sum(part.files for part in own),
            bytes=sum(part.bytes for part in own),
        )
        for session, own in sessions.items()
    )
    return tuple(sorted(usages, key=lambda usage: (-usage.bytes, usage.session)))


def describe(usage: SilentUsage) -> str:
    """Name a session, the space that it keeps, and the command that frees it."""
    files = f"{usage.files:,} removed or unfinished file{'s' * (usage.files > 1)}"
    return (
        f"client {one_line(usage.client)} has been silent for {format_duration(usage.silent_s)}, "
        f"and its session keeps {usage.bytes / 2**20:,.1f} MiB of space or quota for {files}: if "
        f"it will not return, run `cfs admin sessions --end {usage.session}`"
    )
