"""Raft membership: the configurations in the log and the transitions between them.

A configuration takes effect when its entry is *appended*, committed or not. If the entry is
truncated, the previous one applies again. The leader ensures that at most one is uncommitted.
Adding or removing one voter is a single step, because the old and new majorities overlap. Any other
change goes through a joint configuration, in which both majorities must agree, and which the leader
leaves automatically once it is committed.

The data of a CONFIG entry:

    byte 0   version, 1
    byte 1.. msgpack array [voters, learners, outgoing], as `message.Config`

It is checksummed in the log and on the wire, so an unknown version is not corruption.
"""

from __future__ import annotations

import msgspec

from cfs.core.errors import Malformed
from cfs.core.formats import UNREADABLE, Format
from cfs.core.raft.message import Config, EntryKind, LogEntry

_FORMAT = Format("the members of a Raft group", "the metadata node stops")
_VERSION = bytes([_FORMAT.version])
_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(Config)


def encode_config(config: Config) -> bytes:
    """Encode a membership configuration as the data of a CONFIG entry."""
    return _VERSION + _ENCODER.encode(config)


def decode_config(data: bytes) -> Config:
    """Decode the membership stored in a Raft configuration change entry.

    Raises Newer, Malformed.
    """
    if data and data[:1] != _VERSION:
        raise _FORMAT.later(data[0])
    try:
        return _DECODER.decode(data[1:])
    except UNREADABLE as error:
        raise Malformed(f"configuration entry cannot be read: {error}") from error


def next_config(
    current: Config, voters: tuple[int, ...], learners: tuple[int, ...]
) -> Config | None:
    """Return the next Raft configuration towards the requested membership; None if invalid."""
    wanted_voters, wanted_learners = set(voters), set(learners)
    if (
        not wanted_voters
        or min(wanted_voters | wanted_learners) < 1
        or wanted_voters & wanted_learners
        or current.outgoing
    ):
        return None
    joint = len(wanted_voters ^ set(current.voters)) > 1
    return Config(
        voters=tuple(sorted(wanted_voters)),
        learners=tuple(sorted(wanted_learners)),
        outgoing=current.voters if joint else (),
    )


def leave_joint(config: Config) -> Config:
    """Return the Raft configuration that follows a joint configuration."""
    return Config(voters=config.voters, learners=config.learners)


def voters_of(config: Config) -> set[int]:
    """Return all voters of a Raft configuration, both old and new during joint consensus."""
    return {*config.voters, *config.outgoing}


def members_of(config: Config) -> set[int]:
    """Return all nodes to which the Raft log is replicated."""
    return {*config.voters, *config.outgoing, *config.learners}


class Membership:
    """The Raft configurations in the log, each with the index at which it takes effect."""

    __slots__ = ("_history",)

    def __init__(self, index: int, config: Config) -> None:
        self._history = [(index, config)]

    @property
    def current(self) -> Config:
        """The current Raft membership configuration."""
        return self._history[-1][1]

    @property
    def current_index(self) -> int:
        """The log index of the current Raft configuration."""
        return self._history[-1][0]

    def at(self, index: int) -> Config:
        """Return the Raft membership as of `index`, which must not precede the compaction point."""
        for start, config in reversed(self._history):
            if start <= index:
                return config
        raise AssertionError((index, self._history))

    def append(self, entries: tuple[LogEntry, ...]) -> None:
        """Record any membership changes among newly appended Raft log entries."""
        for entry in entries:
            if entry.kind is EntryKind.CONFIG:
                self._history.append((entry.index, decode_config(entry.data)))

    def truncate(self, index: int) -> None:
        """Forget the Raft configurations from `index` on."""
        while len(self._history) > 1 and self._history[-1][0] >= index:
            self._history.pop()

    def compact(self, index: int) -> None:
        """Discard the Raft configurations that were already superseded at `index`."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            del self._history[0]

    def reset(self, index: int, config: Config) -> None:
        """Reset the Raft membership history to a snapshot's configuration."""
        self._history = [(index, config)]
