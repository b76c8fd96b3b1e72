"""The messages, events and effects of a Raft machine, and their wire encoding.

One machine per replica of a group. The host calls `machine.step(event)` and executes the effects
**in order**. The contract:

* `Save` must be durable before any later effect of the same step, and before anything with
  `after_save=True` of any later step, is executed. Effects with `after_save=False` (a leader's
  appends and heartbeats, vote requests) may go at once.
* When a `Save` is durable the host steps `Saved(number)`. A leader counts its own log only then.
* `Apply` gives committed entries in order, each once. Entries of kind CONFIG and EMPTY are the
  machine's own; the host only records their index as applied. Those of kind LEVEL and MARK are the
  host's.
* `SendSnapshot` asks the host to stream the group's state to a peer, out of band, and to step
  `SnapshotSent` when it ended. On the receiver the host, having made the state durable, steps
  `SnapshotRestored`. A host that keeps compacted entries elsewhere may send them after the
  snapshot, or instead of one, by stepping `Backfill`.
* While the machine `withholds` entries, the host steps `FeedSpares` within a few milliseconds.
  Otherwise a commit may wait for the next `Tick`.
"""

from __future__ import annotations

import enum

import msgspec

from cfs.core.formats import Format

_FORMAT = Format("a message or an entry of a Raft group", "it is refused", levels=())


class EntryKind(enum.IntEnum):
    """The type of a Raft log entry."""

    COMMAND = 0
    CONFIG = 1
    EMPTY = 2
    LEVEL = 3
    """The type of Raft log entry that enables newer data formats (a higher feature level).

    Its data byte is the Raft group's new feature level.
    """
    MARK = 4
    """A log entry that marks a site replication recovery point; its data begins with the number.

    See `fs.meta.state.tracker`.
    """


class LogEntry(msgspec.Struct, frozen=True, array_like=True):
    """One entry of the Raft log."""

    index: int
    term: int
    kind: EntryKind
    data: bytes


class Config(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The membership of a Raft group; `outgoing` holds the old voters during joint consensus."""

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    outgoing: tuple[int, ...] = ()


class SnapshotMeta(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The last index, term and membership that a Raft snapshot covers."""

    index: int
    term: int
    config: Config


class HardState(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The persistent state of a Raft replica."""

    term: int = 0
    vote: int = 0
    """The node that this Raft replica voted for in the current term, or 0 for none."""
    commit: int = 0
    """The persisted Raft commit index, which may lag because it only speeds up a restart."""


# --- messages between replicas -------------------------------------------------------------------


class Message(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag=True):
    """The base class of Raft messages: Raft group, sender, receiver and the sender's term.

    For PreVote, the term is the one that the sender would use.
    """

    group: int
    sender: int
    receiver: int
    term: int


class PreVote(Message, frozen=True, kw_only=True, tag=1):
    """A pre-vote request, which changes nothing at the receiver."""

    last_index: int
    last_term: int
    transfer: bool = False


class PreVoteReply(Message, frozen=True, kw_only=True, tag=2):
    """The reply to a Raft pre-vote request.

    `doubtful` means that the voter's log lost its tail; see `election`.
    """

    granted: bool
    doubtful: bool = False


class Vote(Message, frozen=True, kw_only=True, tag=3):
    """A vote request; `transfer` marks a leadership transfer, which overrides leases."""

    last_index: int
    last_term: int
    transfer: bool = False


class VoteReply(Message, frozen=True, kw_only=True, tag=4):
    """The reply to a Raft vote request.

    `doubtful` means that the voter's log lost its tail; see `election`.

    `silent_ms`: for how long, at least, the voter had neither heard a leader nor been one.
    """

    granted: bool
    doubtful: bool = False
    silent_ms: int = 0


class Append(Message, frozen=True, kw_only=True, tag=5):
    """Raft's AppendEntries request; one without entries probes where the logs match.

    The entries follow `(previous_index, previous_term)`.
    """

    previous_index: int
    previous_term: int
    entries: tuple[LogEntry, ...]
    commit: int


class AppendReply(Message, frozen=True, kw_only=True, tag=6):
    """The reply to Raft's AppendEntries: how far the logs match, or where to retry.

    It has the matched `index` or, if `rejected`, the index and term to try.
    """

    index: int
    rejected: bool = False
    hint_term: int = 0


class Beat(Message, frozen=True, kw_only=True, tag=7):
    """A Raft leader's heartbeat, numbered by `round` for leader leases and ReadIndex.

    `commit` never exceeds the receiver's match index.
    """

    commit: int
    round: int


class BeatReply(Message, frozen=True, kw_only=True, tag=8):
    """A Raft follower's reply to the leader's heartbeat."""

    round: int


class TimeoutNow(Message, frozen=True, kw_only=True, tag=9):
    """The Raft message that tells the target of a leadership transfer to start an election."""


AnyMessage = (
    PreVote | PreVoteReply | Vote | VoteReply | Append | AppendReply | Beat | BeatReply | TimeoutNow
)

_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(AnyMessage)


def encode(message: AnyMessage) -> bytes:
    """Encode a Raft message."""
    return _ENCODER.encode(message)


def decode(data: bytes) -> AnyMessage:
    """Decode a Raft message. Raises `msgspec.DecodeError` for any other input."""
    message: AnyMessage = _DECODER.decode(data)
    return message


# --- events: what the host tells the machine -----------------------------------------------------


class Event(msgspec.Struct, frozen=True, kw_only=True):
    """The base class of the input events of a Raft state machine."""


class Tick(Event, frozen=True, kw_only=True):
    """The input event that tells the Raft state machine the current monotonic time.

    `missed_ms` is how long the host itself was just stalled. Messages from that period are still
    queued, so it does not count as silence from the peers.
    """

    now_ms: int
    missed_ms: int = 0


class Received(Event, frozen=True, kw_only=True):
    """The input event that delivers a peer's message to the Raft state machine."""

    message: AnyMessage


class Propose(Event, frozen=True, kw_only=True):
    """A request to replicate a command through the Raft log.

    The effects hold `Proposed` or `Dropped` with the same `token`.
    """

    token: int
    data: bytes
    kind: EntryKind = EntryKind.COMMAND


class ProposeConfig(Event, frozen=True, kw_only=True):
    """A request to change the Raft membership to the given nodes, by joint consensus if needed."""

    token: int
    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()


class Read(Event, frozen=True, kw_only=True):
    """The input event that asks the Raft state machine for a linearizable read.

    Its effect, now or later, is `ReadReady` or `ReadFailed`.
    """

    token: int


class Saved(Event, frozen=True, kw_only=True):
    """Reports that the numbered Raft log write (`Save`), and all earlier ones, are durable."""

    number: int


class Compact(Event, frozen=True, kw_only=True):
    """The event that lets Raft discard log entries up to `index`, whose effects are durable.

    Less what lagging followers, within the machine's bound, still need.
    """

    index: int


class SnapshotSent(Event, frozen=True, kw_only=True):
    """The event that reports that sending a Raft snapshot to a peer succeeded or failed."""

    peer: int
    ok: bool


class Backfill(Event, frozen=True, kw_only=True):
    """A request to send a lagging peer committed entries that were compacted out of the Raft log.

    It is ignored unless this replica leads.

    `previous_term` is the term of the entry before the first. The host paces and repeats them.
    """

    peer: int
    previous_term: int
    entries: tuple[LogEntry, ...]


class SnapshotRestored(Event, frozen=True, kw_only=True):
    """The event that reports that a received Raft snapshot is durably installed.

    The snapshot came from `sender`, and the log restarts after it.
    """

    meta: SnapshotMeta
    sender: int
    term: int


class Transfer(Event, frozen=True, kw_only=True):
    """The input event that asks a Raft leader to transfer leadership to a peer."""

    peer: int


class FeedSpares(Event, frozen=True, kw_only=True):
    """The input event that makes a leader send the entries that it withholds; see `spares`."""


class Floor(Event, frozen=True, kw_only=True):
    """The input event that keeps a replica from voting for any log that ends before `index`.

    With an index that is known to be committed, it never hinders a rightful leader. It stops a
    majority that has gone back in time from electing one of its own. It is not stored.
    """

    index: int


# --- effects: what the machine asks of the host -------------------------------------------------


class Effect(msgspec.Struct, frozen=True, kw_only=True):
    """The base class of the actions that a Raft state machine asks its host to perform."""


class Save(Effect, frozen=True, kw_only=True):
    """Instructs the host to persist the Raft hard state and then new log entries.

    Entries replace everything from their first index on; `truncate_from` is set when the old tail
    goes without replacement, too.
    """

    number: int
    state: HardState
    entries: tuple[LogEntry, ...] = ()
    truncate_from: int | None = None


class Send(Effect, frozen=True, kw_only=True):
    """Instructs the host to send a Raft message to its receiver.

    With `after_save`, it is sent only when every earlier `Save` is durable.
    """

    message: AnyMessage
    after_save: bool


class Apply(Effect, frozen=True, kw_only=True):
    """These Raft log entries are committed: apply them in order."""

    entries: tuple[LogEntry, ...]


class Proposed(Effect, frozen=True, kw_only=True):
    """Reports the index and term at which a proposal was appended to the Raft log.

    The proposal took effect if that entry is applied.
    """

    token: int
    index: int
    term: int


class Dropped(Effect, frozen=True, kw_only=True):
    """Reports that a proposal was rejected instead of being appended to the Raft log.

    The replica is not the leader, is transferring leadership, or has too many in flight.
    """

    token: int
    leader: int | None


class ReadReady(Effect, frozen=True, kw_only=True):
    """Reports that a linearizable read may proceed once Raft log entry `index` is applied."""

    token: int
    index: int


class ReadFailed(Effect, frozen=True, kw_only=True):
    """A read failed because this Raft replica is not, or is no longer, the leader."""

    token: int
    leader: int | None


class RoleChanged(Effect, frozen=True, kw_only=True):
    """The Raft replica's role (follower, candidate, leader, learner), term or leader changed."""

    role: str
    term: int
    leader: int | None


class ConfigChanged(Effect, frozen=True, kw_only=True):
    """The Raft group's current membership has changed."""

    config: Config


class SendSnapshot(Effect, frozen=True, kw_only=True):
    """Instructs the host to send a peer a Raft snapshot that covers the compacted log."""

    peer: int
    term: int
