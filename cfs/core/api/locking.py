"""Messages for advisory file locks: flock and POSIX byte-range locks.

An *owner* is a session plus its kernel's lock owner id (a process's file table for POSIX locks, an
open file description for OFD locks and flock). The two *flavours*, flock and POSIX, do not conflict
with each other. A range `[start, end]` is inclusive, as in `struct fuse_file_lock`; a flock covers
`[0, OFFSET_MAX]`.

`Lock` is a numbered operation like any other and never blocks. A blocking caller first waits for
its turn with `LockWait`, then sends `Lock`. `LockWait` has no sequence number, because a number
left open for hours would force the shard to retain every later reply of the session.

A client with the WRITE lease on a file may manage the file's locks locally, and no other client is
granted any. `GetLock` and `LockWait` recall that lease, which makes the client register its local
locks (`Lock.held`). From level 6 it first takes a *blanket lock*: a write lock of the owner
`BLANKET` on the whole file, in each flavour. That lock conflicts only with other sessions, and
stands in for the unregistered locks if the lease is revoked during a stall.
"""

from __future__ import annotations

import enum
from typing import Annotated, ClassVar

import msgspec

from cfs.core.levels import Since

OFFSET_MAX = (1 << 63) - 1
JOB_OWNER = 0xCF_0000_0003
"""The owner of the locks that the cluster's own jobs take, which have no grace period."""
BLANKET = 0xCF_0000_0002
"""The owner of blanket locks. The kernel's ids are 64-bit hashes and do not collide with it."""
SILENT_SESSION_S = 7 * 86_400.0
"""The default time for which a silent client keeps what no other client wants."""
LOCK_GRACE_S = 45.0
"""The default time for which a silent client keeps locks that others want.

It covers a pause of 30 s with the reconnection, and is below the clients' timeout of 60 s.
"""


class LockKind(enum.IntEnum):
    """The lock type; the values are Linux's `F_RDLCK`, `F_WRLCK` and `F_UNLCK`."""

    READ = 0
    WRITE = 1
    NONE = 2


class Lock(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="lock"):
    """Atomically set an owner's lock on `[start, end]` to `kind`; NONE unlocks.

    The owner's existing locks are split, merged or converted. Raises EINVAL, ENOENT, ENOLCK (too
    many locks) or EAGAIN. The detail of EAGAIN is one of:

    * `session`, `owner`, `start`, `end`, `kind` and `pid` of a conflicting lock;
    * `keeper`, the session that holds the WRITE lease: call `GetLock`, then retry;
    * empty, if waiters have priority.
    """

    ino: int
    owner: int
    kind: int
    start: int = 0
    end: int = OFFSET_MAX
    pid: int = 0
    flock: bool = False
    waits: bool = False
    """Whether the file lock request is blocking, and so queues behind conflicting waiters.

    A non-blocking caller yields only to a waiter whose turn has come.
    """
    yields: bool = False
    """Whether the file lock must be refused because a queued waiter has priority.

    The shard leader sets it.
    """
    held: bool = False
    """Whether the client already holds this file lock locally, under its WRITE lease.

    Such a lock never queues.
    """
    host: Annotated[int, Since(4)] = 0
    """The NFS client that holds the lock in place of the session; see `cfs.core.lock_hosts`."""
    boot: Annotated[int, Since(4)] = 0
    """A number that changes whenever that client reboots."""
    only_pid: Annotated[int, Since(7)] = 0
    """If not 0, an unlock takes effect only if one lock with this `pid` covers the whole range."""


class UnlockHosts(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="unlock_hosts"):
    """Release the locks of the hosts `first..last`; the result's `ino` counts the lock records."""

    LEVEL: ClassVar[int] = 4

    first: int
    last: int
    keep_boot: int | None = None
    """Spares the locks taken since this boot, because a reboot notification may arrive late."""


class LockHolder(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An advisory file lock that is currently held, with its owner."""

    session: int
    owner: int
    start: int
    end: int
    kind: int
    pid: int
    flock: bool = False
    name: str = ""
    """The name of the client that holds the file lock; set in replies to `GetLock`."""


class GetLock(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Find a lock that conflicts with the given one, as F_GETLK does. Raises ENOENT."""

    shard: int
    session: int
    ino: int
    owner: int
    kind: int
    start: int = 0
    end: int = OFFSET_MAX
    flock: bool = False
    others: bool = False
    """Whether to report any file lock that another client session holds or waits for."""
    awaits_closes: bool = False
    """Whether the holders first release the locks of files that their programs have closed."""


class GetLockReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The conflicting lock; `holder` is None if there is no conflict."""

    at: int
    holder: LockHolder | None


class LockWait(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Queue for a lock; the reply comes when it is the caller's turn, or after a timeout.

    Waiters are served in the order in which they began to wait. After `granted` the client has a
    few seconds to send `Lock`; otherwise it repeats the request to keep its position. Raises
    EDEADLK (POSIX locks) or ENOLCK (too many waiters).
    """

    shard: int
    session: int
    ticket: int
    """Identifies this lock wait within the client session."""
    ino: int
    owner: int
    kind: int
    start: int = 0
    end: int = OFFSET_MAX
    flock: bool = False
    waited_ms: int = 0
    """How long the client has waited for the file lock, to keep its place after a failover.

    This preserves the queue order across a leader change.
    """
    leave: bool = False
    """Whether the caller withdraws from the file lock's wait queue."""
    host: int = 0
    """See `Lock.host`."""


class LockWaitReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The reply to a wait for a file lock: whether it is now the client's turn to take it.

    If `granted`, the client sends `Lock` now.
    """

    granted: bool


class LockEdge(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A wait-for edge: a blocked POSIX owner and the (session, owner) pairs blocking it."""

    session: int
    owner: int
    ticket: int
    holders: tuple[tuple[int, int], ...]


class LockGraph(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A metadata shard's long lock waits, sent to the leader of shard 0 for deadlock detection."""

    shard: int
    edges: tuple[LockEdge, ...]


class LockGraphReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The shard's waits (session, ticket) that close a cycle and must fail with EDEADLK."""

    victims: tuple[tuple[int, int], ...]
