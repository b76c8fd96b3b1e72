"""The cluster's numbered, size-limited event log, stored in the cluster-control Raft group.

The state machine derives most events from commands as they take effect, so none is lost or
invented. Others, such as leader changes, are recorded with `NoteEvent`. The latest `KEPT_MAX` are
kept. Times come from the proposer's wall clock.

From feature level 6 an event is stored as a code and arguments, and below it as a sentence.
`event_texts` has the wording of both.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Any

import msgspec

from cfs.core.kv import Reader, Writer, prefix_end
from cfs.core.levels import CODED_EVENTS, Since
from cfs.core.root import commands, findings, records, volumes
from cfs.core.root import event_texts as texts
from cfs.core.root.event_texts import Event, Wording
from cfs.core.root.records import NodeRecord, number_key

EVENT_PREFIX = b"e"
LAST_KEY = b"E"
KEPT_MAX = 2000
TEXT_MAX = 400
ARGUMENTS_MAX = 4


class EventRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One entry of the cluster's event log."""

    number: int
    at_ms: int
    kind: str
    text: str
    """The event as a sentence; empty if it has a code."""
    code: Annotated[str, Since(CODED_EVENTS)] = ""
    arguments: Annotated[tuple[str, ...], Since(CODED_EVENTS)] = ()

    def identify(self, wordings: Mapping[str, Wording]) -> Event | None:
        """Return the event, or None for free text or a code that `wordings` lacks."""
        if not self.code:
            return texts.identify(self.kind, self.text)
        wording = wordings.get(self.code)
        return None if wording is None else Event(wording, self.arguments)

    def describe(self, wordings: Mapping[str, Wording]) -> str:
        """Return the event in the current wording. `wordings` has them by code."""
        if (event := self.identify(wordings)) is not None:
            return event.text
        return self.text or f"{self.code}: {', '.join(self.arguments)}"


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
    """Add an event that the root leader reports, and that derives from no other command."""
    last = records.get(kv, Last, LAST_KEY) or Last()
    number, at_ms = last.number + 1, command.now_ms or last.at_ms
    kv.put(LAST_KEY, records.encode(Last(number=number, at_ms=max(at_ms, last.at_ms))))
    record = EventRecord(
        number=number,
        at_ms=at_ms,
        kind=command.kind[:TEXT_MAX],
        text=command.text[:TEXT_MAX],
        code=command.code[:TEXT_MAX],
        arguments=tuple(argument[:TEXT_MAX] for argument in command.arguments[:ARGUMENTS_MAX]),
    )
    kv.put(records.long_key(EVENT_PREFIX, number), records.encode(record))
    if number > KEPT_MAX:
        kv.delete(records.long_key(EVENT_PREFIX, number - KEPT_MAX))
    return number


def command_for(event: Event, level: int, now_ms: int = 0) -> commands.NoteEvent:
    """Return the command that records an event in the form of a feature level."""
    kind, code = event.wording.kind, event.wording.code
    if level < CODED_EVENTS:
        return commands.NoteEvent(kind=kind, text=event.sentence, now_ms=now_ms)
    return commands.NoteEvent(
        kind=kind, text="", now_ms=now_ms, code=code, arguments=event.arguments
    )


def follow(kv: Writer, command: Any, value: int) -> None:
    """Add the events that a successful command implies."""
    describe = _DESCRIBERS.get(type(command))
    for event in () if describe is None else describe(kv, command, value):
        level = records.get_counters(kv).level
        note_event(kv, command_for(event, level, getattr(command, "now_ms", 0)))


def _findings(kv: Reader, command: commands.NoteFindings) -> list[Event]:
    events = []
    for finding in command.findings[:SHOWN_MAX]:
        key = findings.FINDING_PREFIX + finding.key[: findings.KEY_MAX].encode()
        record = records.get(kv, findings.FindingRecord, key)
        if record is not None and (record.since_ms == command.now_ms or finding.repaired):
            events.append(texts.FINDING(finding.key, finding.where, finding.detail))
    if len(command.findings) > SHOWN_MAX:
        events.append(texts.MORE_FINDINGS(len(command.findings) - SHOWN_MAX))
    return events


def may_have_revoked(kv: Reader, since_ms: int) -> bool:
    """Return whether a certificate may have been revoked, or a node removed, since a time.

    Older releases delete a revoked certificate's record once it expires, but these events remain.
    Also returns True if the retained events do not reach back that far.
    """
    kept = read_events(kv, 0, KEPT_MAX)
    if not kept or (kept[0].number > 1 and kept[0].at_ms > since_ms):
        return True
    recent = (e.identify(texts.DERIVED) for e in kept if e.at_ms >= since_ms)
    return any(
        event.wording in (texts.REVOKED, texts.NODE_REMOVED) and event != texts.REVOKED(0)
        for event in recent
        if event is not None
    )


SHOWN_MAX = 10
"""The most findings logged per report, so that a broken disk cannot flood the log."""


def _node(kv: Reader, node_id: int) -> str:
    record = records.get(kv, NodeRecord, number_key(records.NODE_PREFIX, node_id))
    return record.node.name if record is not None else f"node {node_id}"


def _job_end(command: commands.ReportJob) -> list[Event]:
    if command.state and command.last_error:
        return [texts.JOB_ENDED_WITH_ERROR(command.number, command.state, command.last_error)]
    return [texts.JOB_ENDED(command.number, command.state)] if command.state else []


_DESCRIBERS: dict[type, Callable[[Reader, Any, int], list[Event]]] = {
    commands.CreateCluster: lambda _kv, c, _: [texts.CLUSTER_CREATED(c.name, c.node.name)],
    commands.SetStates: lambda kv, c, _: [
        texts.NODE_STATE(_node(kv, change.node_id), change.old, change.new) for change in c.changes
    ],
    commands.Admit: lambda _kv, c, _: [texts.JOINED(c.role, c.name)],
    commands.RevokeCertificates: lambda _kv, _c, value: [texts.REVOKED(value)],
    commands.RotateAuthority: lambda _kv, _c, value: [texts.CA_CHANGED(value)],
    commands.AddVolumeKey: lambda _kv, _c, value: [texts.KEY_ADDED(value)],
    commands.RetireVolumeKeys: lambda _kv, c, _: [texts.KEYS_RETIRED(c.below)],
    commands.SetNode: lambda kv, c, _: [texts.NODE_CHANGED(_node(kv, c.node_id))],
    commands.SetWeights: lambda kv, c, changed: [
        texts.NODE_CHANGED(_node(kv, each.node_id)) for each in c.weighings[:SHOWN_MAX] if changed
    ],
    commands.SetProcesses: lambda kv, c, _: [texts.PROCESSES_SET(_node(kv, c.node_id), c.count)],
    commands.PlaceGroups: lambda _kv, c, _: [texts.REPLICAS_PLACED(len(c.groups))],
    commands.Place: lambda _kv, c, _: [texts.GROUPS_PLACED(len(c.lists))],
    commands.SplitGroups: lambda _kv, c, added: (
        [texts.GROUPS_SPLIT(c.count - added, c.count)] if added else []
    ),
    commands.RemoveNode: lambda _kv, c, _: [texts.NODE_REMOVED(c.node_id)],
    commands.SetProfile: lambda _kv, c, _: [
        texts.PROFILE_SET(f"{c.profile.data}+{c.profile.parity}")
    ],
    commands.AddVolume: lambda _kv, c, _: [texts.VOLUME_ADDED(c.name)],
    commands.DestroyKeys: lambda kv, c, count: [
        texts.VOLUME_REMOVED(v.name) for v in volumes.read_all(kv) if count and v.number == c.number
    ],
    commands.RotateKeys: lambda _kv, _c, count: [texts.VOLUME_KEYS_ROTATED(count)] if count else [],
    commands.AddClass: lambda _kv, c, _: [texts.CLASS_ADDED(c.storage_class.name)],
    commands.SetClass: lambda _kv, c, _: [texts.CLASS_CHANGED(c.storage_class.name)],
    commands.DropClass: lambda _kv, c, _: [texts.CLASS_REMOVED(c.name)],
    commands.LabelDisks: lambda kv, c, _: [
        texts.DISKS_LABELLED(
            _node(kv, c.node_id), ", ".join(sorted({label.disk_class for label in c.labels}))
        )
    ],
    commands.ActivateShards: lambda _kv, c, _: [texts.SHARDS_ADDED(c.count)],
    commands.Set: lambda _kv, c, _: [texts.SETTING_SET(c.name, f"{c.value:g}")],
    commands.StartJob: lambda _kv, c, value: [texts.JOB_STARTED(value, c.kind, c.started_by)],
    commands.ReportJob: lambda _kv, c, _: _job_end(c),
    commands.ControlJob: lambda _kv, c, _: (
        [texts.JOB_CONTROLLED(c.number, c.state)] if c.state else []
    ),
    commands.ReleaseHold: lambda _kv, _c, value: [texts.HOLD_RELEASED(value)] if value else [],
    commands.NoteFindings: lambda kv, c, _: _findings(kv, c),
}
