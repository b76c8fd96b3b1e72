"""Applies what is committed to the state of one group, or takes over what the leader made of it.

Any replica can work out what an entry changes, and that is most of a metadata node's work. But the
leader has done it before anybody else hears that the entry is committed, so the *outcome* goes
along with that word, and a replica whose records are what the leader's were takes it over. Records,
applied index and digest are then as if it had applied the entry itself.

Nothing depends on it: an outcome that is lost, late, too long or of another state is worked out
here. Every `OWN_EVERY`th entry is, by every replica: if they do not work alike their digests part,
which a scrub notices (`examiner`).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Protocol

import msgspec

from cfs.core.errors import Malformed, Unavailable
from cfs.core.formats import UNREADABLE
from cfs.core.machine import StateMachine
from cfs.core.raft.membership import decode_config
from cfs.core.raft.message import Entry, EntryKind
from cfs.fs.meta.replicas.peers import Outbox
from cfs.fs.meta.replicas.waiters import Waiters
from cfs.fs.meta.state.overlay import Changes
from cfs.fs.meta.state.state import GroupState, State

OWN_EVERY = 16
COMMAND_BYTES_MAX = 32 << 10
"""Of a longer command nothing is sent: it is the bytes of files, which are less work to apply than
to send again. A full request of creations has 10 KiB."""
OUTCOME_BYTES_MAX = 256 << 10
"""Nor is a longer outcome sent; that of a full request of creations is half as long."""
EXPECTED_MAX = 16
"""Outcomes kept until their entries are committed here; as a rule there is one."""


class Outcome(msgspec.Struct, frozen=True, array_like=True):
    """What an entry changed of its group's records, given the state with the digest `before`."""

    group: int
    index: int
    term: int
    before: bytes
    changes: Changes
    after: bytes = b""
    """The digest then; earlier releases do not tell it."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Outcome).decode


def decode_outcome(data: bytes) -> Outcome:
    """Read an outcome. Raises Malformed."""
    try:
        return _decode(data)
    except UNREADABLE as error:
        raise Malformed(f"no outcome: {error}") from error


class Node(Protocol):
    """What an applier uses of its `Host`."""

    state: State
    outbox: Outbox


class Applier:
    """One replica's."""

    def __init__(
        self, host: Node, state: GroupState, commands: StateMachine, waiters: Waiters
    ) -> None:
        self.held: list[Entry] = []
        """Committed entries that wait until the state has room."""
        self._host = host
        self._state = state
        self._commands = commands
        self._waiters = waiters
        self._expected: dict[int, Outcome] = {}

    def expect(self, outcome: Outcome) -> None:
        """Take in what a leader made of an entry that may be committed here soon."""
        expected = self._expected
        if outcome.index > self._state.applied:
            expected[outcome.index] = outcome
            if len(expected) > EXPECTED_MAX:
                del expected[next(iter(expected))]

    def apply(self, entries: Sequence[Entry], peers: Collection[int]) -> None:
        """Apply entries in their order and answer who waits; tell `peers` of the outcomes."""
        if self.held or self._host.state.full:
            self.held += entries
            return
        state = self._state
        for entry in entries:
            if entry.index <= state.applied:
                continue
            result = config = None
            if entry.kind is EntryKind.COMMAND:
                result = self._run(entry, peers)
            elif entry.kind is EntryKind.CONFIG:
                config = decode_config(entry.data)
            elif entry.kind is EntryKind.LEVEL:
                state.rise(entry.data[0])
            elif entry.kind is EntryKind.MARK:
                state.mark(int.from_bytes(entry.data, "big"))
            state.advance(entry.index, entry.term, config)
            self._answer(entry, result)
        self._waiters.applied(state.applied)

    def go_on(self, peers: Collection[int]) -> None:
        """Apply what was held, if there is room."""
        if self.held and not self._host.state.full:
            held, self.held = self.held, []
            self.apply(held, peers)

    def _run(self, entry: Entry, peers: Collection[int]) -> Any:
        """Change the state as a command says; give its result unless nobody here waits for it."""
        state, index = self._state, entry.index
        outcome = self._expected.pop(index, None) if self._expected else None
        if (
            outcome is not None
            and (outcome.term, outcome.before) == (entry.term, state.digest)
            and index not in self._waiters.proposals
        ):
            if outcome.after:
                state.take_over(outcome.changes, outcome.after)
            else:
                state.fold(outcome.changes)
            return None
        transaction, before = state.transaction(), state.digest
        result = self._commands.apply(transaction, index, entry.data)
        transaction.commit()
        if peers and index % OWN_EVERY and len(entry.data) <= COMMAND_BYTES_MAX:
            told = Outcome(
                state.group, index, entry.term, before, transaction.changes, state.digest
            )
            if len(data := _encode(told)) <= OUTCOME_BYTES_MAX:
                self._host.outbox.tell(peers, data)
        return result

    def _answer(self, entry: Entry, result: Any) -> None:
        proposed = self._waiters.proposals.pop(entry.index, None)
        if proposed is None:
            return
        term, token = proposed
        if term == entry.term:
            self._waiters.give(token, (entry.index, result))
        else:
            self._waiters.refuse(token, unknown(self._state.group))


def unknown(group: int) -> Unavailable:
    """Say that a proposal may or may not take effect."""
    return Unavailable(f"group {group}: leadership was lost in flight; outcome unknown")
