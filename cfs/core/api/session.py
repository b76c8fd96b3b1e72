"""Client session messages: open, reassert, renew and recall.

Lease modes are described in `cfs.core.api.meta`, which re-exports these names.
"""

from __future__ import annotations

import msgspec

from cfs.core.api.quota import Domain

LOSSES_SHOWN_S = 86_400
"""How long `cfs status` shows a client's lost changes and locks after its latest loss."""


class Held(msgspec.Struct, frozen=True, array_like=True):
    """A lease that a client holds, as an inode number and its lease modes."""

    ino: int
    modes: int


class OpenSession(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Open a client session in a metadata shard, or reassert its leases with a new leader.

    A new leader records `held` (volatile READ and OPEN; WRITE is replicated and only confirmed).
    Raises SessionExpired when the leader gave the session's leases away: drop every cache of the
    shard, then call again with `held` empty and `renewed`. Raises SessionUnknown with the detail
    `challenge`: call again with that.
    """

    shard: int
    session: int
    held: tuple[Held, ...] = ()
    renewed: bool = False
    revocations: int = 0
    """The last `OpenSessionReply.revocations` that the client has acted on."""
    no_grace: bool = False
    """Whether no caller relies on the client's buffered changes, so that others need not wait."""
    generation: int = 0
    """See `Renew.generation`."""
    challenge: tuple[int, ...] | None = None
    """The value with which the leader has just refused this request, or empty at first.

    It proves that the request is not a delayed copy. Older clients send None, and are not asked.
    """


class OpenSessionReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The lease term and the state of a newly opened or reasserted session.

    Leases may be trusted for `term_ms` from the sending of a renewal. `lost` lists the reasserted
    WRITE leases that the client no longer holds.
    """

    term_ms: int
    applied_seq: int
    """The highest sequence number of the session's operations that took effect in this shard."""
    lost: tuple[int, ...] = ()
    opened: int = 0
    """The timestamp of the session's last opening in the shard; it changes after an expiry.

    An old node sends 0.
    """
    trash: bool = False
    """Whether the metadata shard keeps deleted files in the trash.

    See `RenewReply.trash`.
    """
    revocations: int = 0
    """How often the shard has taken leases from the session without its answer.

    If this differs from the request, the reply renews nothing: the client must drop its READ leases
    and those in `lost`, and call again with this number.
    """
    generation: int = 0
    """The highest `Renew.generation` that the leader has had from the session."""
    lost_locks: tuple[int, ...] = ()
    """With other `revocations`, the files on which the session has lost all its locks."""


class LossReport(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The acknowledged changes and the locks that a client process has lost since it started."""

    changed: int
    """The number of inodes that lost changes."""
    locked: int
    """The number of times that a file lost its locks."""
    age_s: int
    """The time since the latest loss."""
    inos: tuple[int, ...] = ()
    """A few of the inodes, the latest last."""


class Renew(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Renew a client session in all shards that the receiving node leads.

    `drop` releases volatile leases.

    `end` closes the session: its leases and pins are dropped, and no leader waits for it again.
    """

    session: int
    shards: tuple[int, ...]
    drop: tuple[Held, ...] = ()
    end: bool = False
    answered: dict[int, int] = {}
    """With `end`: the last sequence number of each shard from which no reply is outstanding."""
    losses: LossReport | None = None
    restarts: bool = False
    """Whether another process continues the session if this one is killed."""
    generation: int = 0
    """Rises when the client abandons a renewal. A leader ignores `drop` after a higher one."""
    predecessor: int = 0
    """An earlier session of this member whose process has ended, and needs no grace period."""
    unpinned: tuple[int, ...] | None = None
    """The open files that only a lease protects, or None if any leased file may be open.

    A leader keeps them if the client falls silent.
    """
    uploads: dict[str, bool] = {}
    """The storage classes to which the client is sending data.

    The value is False if the client cannot reach their nodes, although the cluster has enough.
    """
    serial: int = 0
    """The client's current certificate, which may be newer than that of the connection."""
    drained: dict[int, int] = {}
    """`OpenSession.revocations` by shard, where that is not 0 and the client's queue is empty."""


class RenewReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The shards in which a client session could not be renewed.

    The callee is not their leader, or lacks a live session.
    """

    not_leader: tuple[int, ...] = ()
    unknown: tuple[int, ...] = ()
    trash: bool = False
    """Whether a metadata shard has the trash enabled, so files must be committed before removal."""
    full: tuple[int, ...] = ()
    """The metadata shards whose disks are full.

    See `MutateReply.full`.
    """


SHORT_TURN_MS = 2
"""The turn for which any request waits: enough for the operation that asked for the lease."""


class Recall(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A leader's request that a client downgrade or release leases.

    The client's reply confirms that it has committed its dirty data and no longer trusts its cache.
    """

    shard: int
    session: int
    at: int
    leases: tuple[Held, ...]
    """For each recalled inode, the lease modes that do not conflict: NONE or READ.

    The client keeps READ only on those in `downgraded`. OPEN is untouched.
    """
    reads_only: tuple[int, ...] = ()
    """The inodes on which the session had no WRITE lease when this was sent.

    The reply gives up no WRITE lease on them, so a grant that is on its way stays valid.
    """
    turns_ms: dict[int, int] = {}
    """The length of the client's turn on some inodes, which it may finish before it answers.

    For an inode that is not in `leases`, it shortens the turn of an earlier recall.
    """
    downgraded: tuple[int, ...] = ()
    """The write-leased files on which the leader records a READ lease when it gets the reply."""
    closing: int = 0
    """Instead of `leases`, a file whose completed closes must have released their locks."""
    written: tuple[tuple[int, int, bytes], ...] = ()
    """Instead of `leases`, files that the client may still write, as (inode, directory, name)."""
    flush: int = 0
    """Instead of `leases`, a delegated directory whose queued operations a reader waits for."""


class RecallReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True, omit_defaults=True):
    """The answer to a recall, which is empty without `written` (level 10) or `flush` (11)."""

    writing: tuple[int, ...] = ()
    """Those of the files that are open for writing, or have dirty data."""
    sees_closes: bool = True
    """False for a gateway whose protocol does not say when a writer has finished."""
    newest: bytes = b""
    """The name of the flushed directory's newest file; empty if the flush is refused."""


class SilentSession(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A session that a shard has not heard from, with the numbers of inodes that it holds there."""

    session: int
    name: str
    silent_s: float
    changing: int
    locked: int
    opened: int


class KeptSpace(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The removed files and the reserved quota that a parked session keeps in one shard.

    All these files count against the quotas of `domains`.
    """

    session: int
    client: str
    silent_s: int
    domains: tuple[Domain, ...]
    files: int
    bytes: int


class GetSilentSessions(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a shard's leader for its silent sessions."""

    shard: int
    with_certificates: bool = False


class ShownCertificate(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The certificate that an open session last showed a shard's leader; `serial` is 0 if none."""

    session: int
    name: str
    serial: int


class SilentSessions(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A shard's silent sessions, the longest silent first; `omitted` more did not fit."""

    sessions: tuple[SilentSession, ...]
    omitted: int = 0
    maybe_older: dict[int, str] = {}
    """The names of the clients whose software is older or unknown, by session.

    A session that has yet to reach a new leader is among them, however short its silence.
    """
    certificates: tuple[ShownCertificate, ...] | None = None
    """Those of all sessions whose process may be alive, if requested. Older leaders send None."""
    connected: tuple[int, ...] = ()
    """The sessions in `maybe_older` that are not silent, and are known to be older."""


class EndSession(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Expire a session in a shard. Raises NotFound, or Refused if it is not silent."""

    shard: int
    session: int


class Empty(msgspec.Struct, frozen=True, array_like=True):
    """An RPC message without fields."""
