"""The cluster's numbered, size-limited event log, stored in the cluster-control Raft group.

The state machine derives most events from commands as they take effect, so none is lost or
invented. Others, such as leader changes, are recorded with `NoteEvent`. The latest `KEPT_MAX` are
kept. Times come from the proposer's wall clock.

Every replica builds and stores the text of a derived event, so it counts in the state digest. Do
not reword these texts: replicas that run different releases would diverge.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from cfs.core.kv import Reader, Writer, prefix_end
from cfs.core.root import commands, findings, records
from cfs.core.root.records import NodeRecord, number_key

EVENT_PREFIX = b"e"
LAST_KEY = b"E"
KEPT_MAX = 2000
TEXT_MAX = 400


class EventRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One entry of the cluster's event log."""

    number: int
    at_ms: int
    kind: str
    text: str


class Last(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The number of the newest event in the cluster's event log, and the latest timestamp seen."""

    number: int = 0
    at_ms: int = 0


records.add_kind(EventRecord)
records.add_kind(Last)


def read_events(kv: Reader, after: int, limit: int) -> list[EventRecord]:
    """Return up to `limit` events numbered above `after`, oldest first.

    Events recorded before any command carried a time get the cluster's creation time.
    """
    events: list[EventRecord] = []
    cluster = records.get(kv, records.ClusterRecord, records.CLUSTER_KEY)
    start = records.long_key(EVENT_PREFIX, after + 1)
    for _, value in kv.scan(start, prefix_end(EVENT_PREFIX)):
        if len(events) >= limit:
            break
        event = records.decode(EventRecord, value)
        if not event.at_ms and cluster is not None:
            event = msgspec.structs.replace(event, at_ms=cluster.created_ms)
        events.append(event)
    return events


def last_number(kv: Reader) -> int:
    """Return the number of the latest event."""
    return (records.get(kv, Last, LAST_KEY) or Last()).number


def note_event(kv: Writer, command: commands.NoteEvent) -> int:
    """Add an explicitly reported event to the cluster's event log.

    Such an event does not derive from another command.
    """
    return _add(kv, command.kind, command.text, command.now_ms)


def follow(kv: Writer, command: Any, value: int) -> None:
    """Add the events that a successful command implies to the cluster's event log."""
    now_ms = getattr(command, "now_ms", 0)
    for kind, text in _events_of(kv, command, value):
        _add(kv, kind, text, now_ms)


def _add(kv: Writer, kind: str, text: str, now_ms: int) -> int:
    last = records.get(kv, Last, LAST_KEY) or Last()
    number, at_ms = last.number + 1, now_ms or last.at_ms
    kv.put(LAST_KEY, records.encode(Last(number=number, at_ms=max(at_ms, last.at_ms))))
    record = EventRecord(number=number, at_ms=at_ms, kind=kind[:TEXT_MAX], text=text[:TEXT_MAX])
    kv.put(records.long_key(EVENT_PREFIX, number), records.encode(record))
    if number > KEPT_MAX:
        kv.delete(records.long_key(EVENT_PREFIX, number - KEPT_MAX))
    return number


def _events_of(kv: Reader, command: Any, value: int) -> list[tuple[str, str]]:
    describe = _DESCRIBERS.get(type(command))
    return [] if describe is None else describe(kv, command, value)


def _findings(kv: Reader, command: commands.NoteFindings) -> list[tuple[str, str]]:
    events = []
    for finding in command.findings[:SHOWN_MAX]:
        key = findings.FINDING_PREFIX + finding.key[: findings.KEY_MAX].encode()
        record = records.get(kv, findings.FindingRecord, key)
        if record is not None and (record.since_ms == command.now_ms or finding.repaired):
            events.append(("scrub", f"{finding.key} {finding.where}: {finding.detail}"))
    if len(command.findings) > SHOWN_MAX:
        events.append(("scrub", f"and {len(command.findings) - SHOWN_MAX} more"))
    return events


_REFUSED = " certificates are refused from now on"
_REMOVED = " was removed"


def may_have_revoked(kv: Reader, since_ms: int) -> bool:
    """Return whether a certificate may have been revoked, or a node removed, since a time.

    Older releases delete a revoked certificate's record once it expires, but these events remain.
    Also returns True if the retained events do not reach back that far.
    """
    kept = read_events(kv, 0, KEPT_MAX)
    if not kept or (kept[0].number > 1 and kept[0].at_ms > since_ms):
        return True
    return any(
        (e.text.endswith(_REFUSED) and not e.text.startswith("0 ")) or e.text.endswith(_REMOVED)
        for e in kept
        if e.at_ms >= since_ms and e.kind in ("certificate", "node")
    )


SHOWN_MAX = 10
"""The most findings logged per report, so that a broken disk cannot flood the log."""


def _node(kv: Reader, node_id: int) -> str:
    record = records.get(kv, NodeRecord, number_key(records.NODE_PREFIX, node_id))
    return record.node.name if record is not None else f"node {node_id}"


def _job_end(command: commands.ReportJob) -> list[tuple[str, str]]:
    reason = f": {command.last_error}" if command.last_error else ""
    return [("job", f"job {command.number} {command.state}{reason}")] if command.state else []


_DESCRIBERS: dict[type, Callable[[Reader, Any, int], list[tuple[str, str]]]] = {
    commands.CreateCluster: lambda _kv, c, _: [
        ("cluster", f"cluster {c.name} was made with node {c.node.name}")
    ],
    commands.SetStates: lambda kv, c, _: [
        ("node", f"{_node(kv, change.node_id)}: {change.old} -> {change.new}")
        for change in c.changes
    ],
    commands.Admit: lambda _kv, c, _: [("join", f"{c.role} {c.name} joined")],
    commands.RevokeCertificates: lambda _kv, _c, value: [("certificate", f"{value}{_REFUSED}")],
    commands.RotateAuthority: lambda _kv, _c, value: [
        ("certificate", f"the authority, or what is trusted, changed: version {value}")
    ],
    commands.AddVolumeKey: lambda _kv, _c, value: [
        ("key", f"new chunks are sealed with volume key {value}")
    ],
    commands.RetireVolumeKeys: lambda _kv, c, _: [
        ("key", f"nothing is sealed with volume keys before {c.below} any more: they are gone")
    ],
    commands.SetNode: lambda kv, c, _: [
        ("config", f"{_node(kv, c.node_id)}: address, domain or weight changed")
    ],
    commands.SetProcesses: lambda kv, c, _: [
        ("config", f"{_node(kv, c.node_id)}: number of processes set to {c.count}")
    ],
    commands.PlaceGroups: lambda _kv, c, _: [
        ("config", f"replicas of {len(c.groups)} Raft groups are placed anew")
    ],
    commands.Place: lambda _kv, c, _: [
        ("config", f"{len(c.lists)} placement groups are placed anew")
    ],
    commands.SplitGroups: lambda _kv, c, added: (
        [("config", f"{c.count - added} placement groups split into {c.count}")] if added else []
    ),
    commands.RemoveNode: lambda _kv, c, _: [("node", f"node {c.node_id}{_REMOVED}")],
    commands.SetProfile: lambda _kv, c, _: [
        ("config", f"the erasure profile is {c.profile.data}+{c.profile.parity} from now on")
    ],
    commands.ActivateShards: lambda _kv, c, _: [("config", f"the cluster has {c.count} shards")],
    commands.Set: lambda _kv, c, _: [("config", f"{c.name} set to {c.value:g}")],
    commands.StartJob: lambda _kv, c, value: [
        ("job", f"job {value} ({c.kind}) started by {c.started_by}")
    ],
    commands.ReportJob: lambda _kv, c, _: _job_end(c),
    commands.ControlJob: lambda _kv, c, _: (
        [("job", f"job {c.number} set {c.state}")] if c.state else []
    ),
    commands.ReleaseHold: lambda _kv, _c, value: (
        [("job", f"job {value}: the hold after the restore was released")] if value else []
    ),
    commands.NoteFindings: lambda kv, c, _: _findings(kv, c),
}
