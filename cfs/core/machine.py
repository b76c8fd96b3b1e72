"""The interface between a replicated log and its deterministic state machine.

Every replica applies the same commands in the same order to the same keys and must reach the same
state: no clock, no randomness, no iteration over unordered containers. A replica may also adopt the
changes that another replica computed, so a machine keeps no state outside its keys.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol, TypeVar

from cfs.core.errors import Malformed
from cfs.core.kv import Writer
from cfs.core.levels import REMEDY, Newer

_T = TypeVar("_T")


class StateMachine(Protocol):
    """A replicated state machine: the cluster-control Raft group or a metadata shard."""

    def apply(self, kv: Writer, index: int, command: bytes) -> Any:
        """Apply one committed command and return its result, which only the proposer uses.

        Must not raise for any command contents: a refused command changes nothing, and its result
        gives the reason. `kv` is scoped to the group. Raises Newer for an unknown command, because
        skipping it would make this replica silently diverge from those that know it.
        """
        ...


def decode_committed(decode: Callable[[bytes], _T], command: bytes, index: int) -> _T:
    """Decode a committed command. Raises Newer if only a newer release can decode it."""
    try:
        return decode(command)
    except Malformed as error:
        raise Newer(
            f"entry {index} of the log cannot be read by this software ({error}): {REMEDY}",
            reason="level",
        ) from error
