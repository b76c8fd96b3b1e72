"""Stored state of cross-shard transactions: shard intents and coordinator decisions.

    t txid   Intent    PREPARED: locked, in doubt; COMMITTED, ABORTED: kept until forgotten, so
                       that a late repeat of any message finds the outcome
    T txid   Decision  at the coordinator: the outcome, and whose operation it answered

Values as in `records`.
"""

from __future__ import annotations

import enum

import msgspec

from cfs.core.kv import Reader
from cfs.core.meta import keys
from cfs.core.meta.commands import Step
from cfs.core.meta.records import Codec


class Phase(enum.IntEnum):
    """The state of one shard's part of a cross-shard transaction."""

    PREPARED = 0
    COMMITTED = 1
    ABORTED = 2


class Intent(msgspec.Struct, frozen=True, array_like=True):
    """A shard's part of a cross-shard transaction."""

    phase: Phase
    coordinator: int
    session: int
    steps: tuple[Step, ...]
    inos: tuple[int, ...]
    """For each step of the cross-shard transaction, the inode number that it creates, or 0."""
    hlc: int
    """The hybrid logical time of the cross-shard transaction's last phase change.

    While PREPARED, it is also the preparation's token.
    """


class Decision(msgspec.Struct, frozen=True, array_like=True):
    """The outcome of a cross-shard transaction, made in shard `coordinator`."""

    commit: bool
    session: int
    seq: int
    hlc: int
    coordinator: int


INTENT = Codec(Intent)
DECISION = Codec(Decision)


def intent(kv: Reader, txid: bytes) -> Intent | None:
    """Return this shard's part of a cross-shard transaction, or None."""
    value = kv.get(keys.intent(txid))
    return None if value is None else INTENT.decode(value)


def decision(kv: Reader, txid: bytes) -> Decision | None:
    """Return the outcome of a cross-shard transaction decided in this shard, or None."""
    value = kv.get(keys.decision(txid))
    return None if value is None else DECISION.decode(value)
