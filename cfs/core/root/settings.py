"""The cluster settings that an administrator can change at run time.

A setting is one field of `SettingsRecord`. Its validation, `cfs admin set`, `cfs admin settings`,
the admin API and the table in the manual (`make man`) all follow from that field. A new one goes
last, and is marked with the feature level that introduces it:

    pause_s: Annotated[float, Setting(Unit.SECONDS, 1, 60, "pause between passes"), Since(6)] = 5.0

The state machine applies the limits, so those of a released setting never change.
"""

from __future__ import annotations

import enum
import typing
from typing import Annotated

import msgspec

from cfs.core import levels
from cfs.core.api.locking import LOCK_GRACE_S, SILENT_SESSION_S
from cfs.core.errors import NotFound, Refused
from cfs.core.kv import Reader, Writer
from cfs.core.levels import Since
from cfs.core.root import records
from cfs.core.root.command import Command

_DAY_S = 86_400
_RATE_MAX = 1 << 40


class Unit(enum.StrEnum):
    """The kind of value of a setting, which decides how it is parsed and shown."""

    SECONDS = "seconds"
    DAYS = "days"
    RATE = "bytes per second"
    FRACTION = "fraction"
    COUNT = "count"


class Setting(msgspec.Struct, frozen=True):
    """The unit, limits and description of a setting."""

    unit: Unit
    low: float
    high: float
    meaning: str
    """A phrase for `cfs admin settings`, which also starts the manual's description."""
    detail: str = ""
    """Further sentences for the manual, in Markdown."""
    scales: bool = False
    """Whether the default of this rate grows with the cluster; see `cfs.core.root.rates`."""
    choices: tuple[int, ...] = ()
    """If not empty, the only values besides 0, which stands for `auto`."""


class SettingsRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The stored values of all settings."""

    grace_s: Annotated[
        float,
        Setting(
            Unit.SECONDS,
            1,
            30 * _DAY_S,
            "seconds a node or disk may be offline before its data is rebuilt elsewhere",
        ),
    ] = 600.0
    share_max: Annotated[
        float,
        Setting(
            Unit.FRACTION,
            0,
            1,
            "fraction of a role offline beyond which no data is moved (a network fault)",
        ),
    ] = 0.34
    repair_rate: Annotated[
        int, Setting(Unit.RATE, 0, _RATE_MAX, "rate limit of new repair jobs", scales=True)
    ] = 100 << 20
    move_rate: Annotated[
        int,
        Setting(
            Unit.RATE,
            0,
            _RATE_MAX,
            "rate limit of new drain, rebalance and re-encoding jobs",
            "It also limits compaction while disks are nearly full.",
            scales=True,
        ),
    ] = 50 << 20
    warn_share: Annotated[
        float, Setting(Unit.FRACTION, 0, 1, "storage disk usage that raises a warning")
    ] = 0.80
    critical_share: Annotated[
        float,
        Setting(
            Unit.FRACTION, 0, 1, "storage disk usage that raises a critical alert and ends rebuilds"
        ),
    ] = 0.92
    uneven_share: Annotated[
        float,
        Setting(
            Unit.FRACTION,
            0,
            1,
            "deviation from a node's fair share that triggers a rebalance; 0 disables it",
        ),
    ] = 0.10
    quiet_rate: Annotated[
        int,
        Setting(
            Unit.RATE,
            0,
            _RATE_MAX,
            "rate limit of automatic rebalancing and compaction",
            scales=True,
        ),
    ] = 20 << 20
    site_period_s: Annotated[
        float,
        Setting(
            Unit.SECONDS,
            1,
            _DAY_S,
            "seconds between recovery points fetched by the secondary site",
            "Set it at the secondary; see [replication lag](sites.md#replication-lag-and-rpo).",
        ),
        Since(2),
    ] = 15.0
    audit_days: Annotated[
        float,
        Setting(
            Unit.DAYS,
            1,
            36_500,
            "days that entries stay in the audit log",
            "See [the audit log](audit.md).",
        ),
        Since(4),
    ] = 365.0
    node_rate: Annotated[
        int,
        Setting(
            Unit.RATE,
            0,
            _RATE_MAX,
            "rate limit of each node that receives repaired or moved data; 0 disables it",
            "It also covers re-encoding and compaction, and applies in addition to the "
            "limit of a job, including running jobs.",
        ),
        Since(4),
    ] = 0
    groups_per_node: Annotated[
        int,
        Setting(
            Unit.COUNT,
            0,
            200,
            "placement groups per storage node below which they split; 0 disables it",
            "See [splitting](nodes-reference.md#split-placement-groups).",
        ),
        Since(5),
    ] = 20
    fixed_rates: Annotated[tuple[str, ...], Since(5)] = ()
    """The names of the rates that an administrator has set; not itself a setting."""
    lock_grace_s: Annotated[
        float,
        Setting(
            Unit.SECONDS,
            0,
            3600,
            "seconds a stalled client keeps its locks, and the files that it was changing",
            "A client whose process has died loses them sooner; see "
            "[stalls](coherence.md#when-a-client-stalls).",
        ),
        Since(6),
    ] = LOCK_GRACE_S
    meta_replicas: Annotated[
        int,
        Setting(
            Unit.COUNT,
            0,
            5,
            "replicas of the root group and of each shard",
            "`auto` keeps three, and five of the root group if there are five metadata nodes; see "
            "[metadata replicas](shards.md#three-or-five-replicas).",
            choices=(3, 5),
        ),
        Since(7),
    ] = 0
    silent_session_s: Annotated[
        float,
        Setting(
            Unit.SECONDS,
            60,
            90 * 86_400,
            "seconds a silent client keeps the locks and open files that no other client wants",
            "See [silent sessions](coherence.md#silent-sessions).",
        ),
        Since(levels.SILENT_SESSIONS),
    ] = SILENT_SESSION_S
    copies_min: Annotated[
        int,
        Setting(
            Unit.COUNT,
            1,
            2,
            "copies that new data needs on a machine with 1+1; 2 makes writes wait for a lost disk",
            "See [two disks](nodes-reference.md#two-disks).",
        ),
        Since(levels.SINGLE_COPIES),
    ] = 1


records.add_kind(SettingsRecord)
SETTINGS: dict[str, Setting] = {
    name: mark
    for name, hint in typing.get_type_hints(SettingsRecord, include_extras=True).items()
    for mark in hint.__metadata__
    if isinstance(mark, Setting)
}
SCALING_RATES = tuple(name for name, setting in SETTINGS.items() if setting.scales)


class Set(Command, frozen=True, kw_only=True, tag="set"):
    """Change one cluster setting (a field of `SettingsRecord`)."""

    name: str
    value: float
    now_ms: int = 0
    automatic: Annotated[bool, Since(5)] = False
    """Restore the default of a rate, which grows with the cluster, instead of using `value`."""


def level_of(name: str) -> int:
    """Return the feature level from which a setting can be changed."""
    return levels.later_fields(SettingsRecord).get(name, levels.OLDEST)


def read_settings(kv: Reader) -> SettingsRecord:
    """Return the current cluster settings."""
    return records.get(kv, SettingsRecord, records.SETTINGS_KEY) or SettingsRecord()


def set_setting(kv: Writer, command: Set) -> int:
    """Change a cluster setting."""
    name, settings = command.name, read_settings(kv)
    setting = SETTINGS.get(name)
    if setting is None:
        raise NotFound(f"there is no setting {name!r}; choose from {', '.join(SETTINGS)}")
    if command.automatic and not (setting.scales or setting.choices):
        raise Refused(f"{name} cannot be auto; only {', '.join(SCALING_RATES)} can")
    if setting.choices and command.value not in (0, *setting.choices):
        choices = ", ".join(map(str, setting.choices))
        raise Refused(f"{name} cannot be {command.value:g}; use {choices} or auto")
    if not setting.low <= command.value <= setting.high:
        raise Refused(f"{name} must be between {setting.low:g} and {setting.high:g}")
    value = type(getattr(settings, name))(command.value)
    fixed = tuple(other for other in settings.fixed_rates if other != name)
    if command.automatic:
        value = getattr(SettingsRecord(), name)
    elif setting.scales and records.get_counters(kv).level >= levels.DISTRIBUTED_JOBS:
        fixed += (name,)
    changed = msgspec.structs.replace(settings, fixed_rates=fixed, **{name: value})
    kv.put(records.SETTINGS_KEY, records.encode(changed))
    if changed.copies_min != settings.copies_min:  # it is in the cluster map
        records.bump(kv)
    return 0
