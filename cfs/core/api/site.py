"""Messages between two sites: moments that the writing site marks, and the change of roles.

What a shard held at a moment is read with `site.export`; see `insight.ExportState`.
"""

from __future__ import annotations

from typing import Any

import msgspec


class TakeMoment(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the root leader of the site that writes to mark a moment of all shards.

    `shown` is the moment that the caller has, 0: none. Raises Refused when this site does not
    write, or a shard does not come to rest.
    """

    shown: int = 0


class Moment(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A moment, and what the root group knew of snapshots, trash and quotas."""

    number: int
    """Names it in every shard."""
    at_ms: int
    """Wall clock of that site."""
    shard_count: int
    records: tuple[tuple[bytes, bytes], ...]
    next_snapshot: int
    quota_version: int
    quota_base: int


class GetSite(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask how the other site sees itself."""


class Site(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A site's own view."""

    name: str
    role: str
    """See `core.root.sites.SiteRole`."""
    term: int
    """Rises with every takeover: who meets a higher one writes no more."""
    moment: int = 0
    moment_ms: int = 0
    can_call: bool = False
    """It has an identity at the other site."""
    safe_failback: bool = False
    """It obeys the options of `GiveBack` and answers `GetSettings`; older releases do neither."""
    paused: bool = False
    """An operator of this site has paused replication."""
    rate: int = 0
    """This site's limit for replication, in bytes a second; 0: none."""
    full: bool = False
    """It is a secondary without space for the next recovery point."""
    trouble: str = ""
    """Of a secondary: the error that ended its last pass."""


class Yield(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the site that writes to stop, and to follow the caller from its last moment on.

    The answer is that moment; everything acknowledged is in it.
    """

    term: int
    """Of the caller, once it writes."""


class FollowAgain(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Tell a site that was set aside that what it had is merged: it follows from now on."""

    term: int


class TakeBack(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the site that follows to take over."""

    conflicts: tuple[tuple[bytes, bytes], ...] = ()
    """Files that both sites changed, and where the other version lies of each."""


class GiveBack(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the site that writes to merge what the caller had, and to give it its role back."""

    job: int = 0
    """Only tell how far this job is; 0: begin."""
    dry_run: bool = False
    no_merge: bool = False
    independent: tuple[str, ...] = ()
    """These three are the options of `admin.SiteFailback`."""
    rate: int = 0
    """Bytes a second; 0: unlimited."""


class GivenBack(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """How far the job is that does it."""

    job: int
    state: str
    message: str = ""
    error: str = ""
    plan: dict[str, Any] = {}
    """The result of a dry run that is done."""


class GetSettings(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask for the other site's snapshots, schedules, trash and quotas, whatever its role."""


class SiteSettings(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The records of the root group that are replicated; see `core.root.sites.SHARED`."""

    records: tuple[tuple[bytes, bytes], ...]


class Introduce(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Give the other site an invitation to this one, so that it can call back."""

    invitation: str
