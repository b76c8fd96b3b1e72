"""The interfaces through which the cluster-control services use this node's Raft replicas.

`cfs.fs.meta.replicas.host` implements them. They declare only the members that this package uses,
so that tests can supply small fakes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

from cfs.core.kv import Reader
from cfs.core.raft.message import Config


class Machine(Protocol):
    """The read-only view of a replica's Raft state machine."""

    @property
    def config(self) -> Config:
        """The current Raft membership."""
        ...

    @property
    def config_settled(self) -> bool:
        """Whether the Raft membership is committed and not in joint consensus."""
        ...

    @property
    def last_index(self) -> int:
        """Index of the last entry of the log."""
        ...

    def match(self, peer: int) -> int:
        """Return the highest log index that the leader knows to be durable on a peer."""
        ...

    def term_at(self, index: int) -> int | None:
        """Return the term of a Raft log entry, or None if the entry is not in memory."""
        ...


class Group(Protocol):
    """A replica of a Raft group on this node."""

    @property
    def machine(self) -> Machine:
        """The replica's Raft state machine."""
        ...

    @property
    def doubtful(self) -> bool:
        """Whether the replica has lost the tail of its log, and has not recovered it."""
        ...

    @property
    def is_leader(self) -> bool:
        """Whether this Raft replica is the leader."""
        ...

    @property
    def ready(self) -> bool:
        """Whether this replica leads and has applied an entry of its own term."""
        ...

    @property
    def leader(self) -> int | None:
        """The leader's node id, as far as this replica knows."""
        ...

    @property
    def term(self) -> int:
        """The current Raft term."""
        ...

    @property
    def role(self) -> str:
        """The Raft role: leader, follower, candidate or learner."""
        ...

    @property
    def applied(self) -> int:
        """The last applied log index."""
        ...

    @property
    def commit(self) -> int:
        """The highest log index known to be committed."""
        ...

    @property
    def last_index(self) -> int:
        """Index of the last entry of the log."""
        ...

    @property
    def config(self) -> Config:
        """The current Raft membership."""
        ...

    @property
    def state(self) -> Reader:
        """The replica's key-value state as of its last applied Raft entry."""
        ...

    @property
    def level(self) -> int:
        """The Raft group's feature level: the format version that limits the commands allowed.

        See `cfs.core.levels`.
        """
        ...

    async def raise_level(self, level: int) -> None:
        """Raise the Raft group to at least this feature level. Raises NotLeader, Unavailable."""
        ...

    async def propose(self, data: bytes) -> tuple[int, Any]:
        """Replicate and apply a command; return (index, result). Raises NotLeader, Unavailable."""
        ...

    def holds_lease(self) -> bool:
        """Return whether this replica is a ready leader, and no other can have been elected."""
        ...

    async def read_barrier(self) -> int:
        """Wait until reads of this Raft replica are linearizable; return the applied log index.

        Raises NotLeader, Unavailable.
        """
        ...

    async def changed(self) -> None:
        """Wait until the replica applies an entry, changes its role or readiness, or stops."""
        ...

    async def change_config(self, voters: tuple[int, ...], learners: tuple[int, ...]) -> None:
        """Change the Raft membership. Raises NotLeader, Unavailable."""
        ...

    async def transfer(self, peer: int) -> None:
        """Transfer leadership to a voter."""
        ...


class Host(Protocol):
    """The Raft groups of this node."""

    @property
    def groups(self) -> Mapping[int, Any]:
        """This node's replicas, by Raft group number."""
        ...

    @property
    def disk_space(self) -> Any:
        """The free-space monitor of this node's metadata disk."""
        ...

    def create(self, group: int, voters: tuple[int, ...]) -> Any:
        """Do what `add` does, but block: for a node that does not serve yet."""
        ...

    async def add(self, group: int, voters: tuple[int, ...]) -> None:
        """Create a Raft replica durably. Without voters, it waits for a leader to contact it."""
        ...

    async def remove(self, group: int) -> None:
        """Delete a Raft replica and its state."""
        ...


class Mirror:
    """The metadata mirror of this node; `cfs.fs.node.meta_mirror` overrides these defaults."""

    def may_be_behind(self) -> bool:
        """Return whether a restore of the mirror may need file data that looks like garbage."""
        return False

    def has_unseen_disk(self) -> bool:
        """Return whether any data disk is still to be searched for such changes."""
        return False

    def may_have_gone_back(self) -> bool:
        """Return whether the copies did not confirm the node's state at its start."""
        return False

    def has_gone_back(self) -> bool:
        """Return whether the node has stopped for a newer copy, and now goes on without it."""
        return False

    async def forget_going_back(self) -> None:
        """End `has_gone_back` durably, because the root group has recorded it. Raises OSError."""

    def outage(self) -> int:
        """Return a number that grows with each period in which changes wait; 0 outside them."""
        return 0

    def require_copy(self) -> None:
        """Raise Unavailable while a change must not be acknowledged."""

    async def send_files(self) -> None:
        """Make the present small files of the node durable in the copies."""
