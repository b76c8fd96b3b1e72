"""Creates inodes with an extended attribute that their creator is about to set, in one log entry.

The attribute, a *label*, may depend on the inode's times. So the client chooses the inode's number
and its times, and sends three operations in one batch: the create, the times and the label. The
directory's times remain the leader's. Setting the label afterwards changes nothing, and needs no
request.

A label is a guess: whatever keeps it from being stored leaves an ordinary new inode. If the create
is refused, the other two operations find no inode, because a reserved number is never issued again.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import trio
from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.errors import suppress_errno
from cfs.core.ids import Ino, shard_of
from cfs.core.meta import xattrs
from cfs.fs.client.client import Client
from cfs.fs.client.leases.spread_check import SpreadCheck
from cfs.fs.client.shards.lane import Lane, PendingOp


@dataclass(frozen=True)
class Label:
    """The extended attribute of new files and directories."""

    name: bytes
    value: Callable[[int, int], bytes]
    """Returns the value for an inode's mode and its time in nanoseconds."""


class Created(NamedTuple):
    """The outcome of a create."""

    at: int
    """The applied index."""
    result: meta.OpResult
    xattrs: dict[bytes, bytes] | None
    """All extended attributes of the inode; None if they and its attributes must be fetched."""


class Labeler:
    """Sends the creates that are not applied under a delegation."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._spread = SpreadCheck(client.session, client.cache, client.xattr_names, client.clock)
        self.label: Label | None = None

    async def create(self, op: meta.Create, deadline: float) -> Created:
        """Create an inode, with the label if possible. Raises as `Create`."""
        shard = shard_of(Ino(op.parent))
        if self.label is not None and self._stays_with_parent(op):
            with suppress_errno(errno.EINVAL):  # the shard may have forgotten the reservation
                return await self._create_labeled(shard, op, self.label, deadline)
        at, result = await self._client.session.mutate(shard, op, deadline=deadline)
        return Created(at, result, {})

    def repeats_label(self, op: meta.SetXattr) -> bool:
        """Return whether an operation sets the label that an unchanged new inode has already."""
        label, client = self.label, self._client
        if label is None or op.name != label.name or op.flags:
            return False
        attr = client.cache.attr(op.ino)
        if attr is None or attr.protection is not None or client.queue.concerns(op.ino):
            return False
        xattrs.check(attr, op)
        stored = client.inodes[op.ino].xattrs.get(op.name)
        return op.value == stored == label.value(attr.mode, attr.ctime_ns)

    def _stays_with_parent(self, op: meta.Create) -> bool:
        """Return whether a create makes a file, or a directory that the leader would not spread."""
        if not stat.S_ISDIR(op.mode):
            return stat.S_ISREG(op.mode)
        is_cached = self._client.cache.attr(op.parent) is not None
        return is_cached and not self._spread.needs_leader(self._client.inodes[op.parent])

    async def _create_labeled(
        self, shard: int, op: meta.Create, label: Label, deadline: float
    ) -> Created:
        client = self._client
        while not (ino := client.delegations.take_number(shard)):
            await client.delegations.reserve(shard, deadline)
        now = client.clock.time_ns()
        value = label.value(op.mode, now)
        changes = (
            meta.SetAttr(ino=ino, atime_ns=now, mtime_ns=now, time_ns=now),
            meta.SetXattr(ino=ino, name=label.name, value=value, flags=xattrs.CREATE, time_ns=now),
        )
        sent: list[PendingOp] = []

        def follow(lane: Lane) -> None:
            sent.extend(lane.enqueue(change, on_reply=self._drop_earlier) for change in changes)

        at, result = await client.session.mutate(
            shard, replace(op, ino=ino), deadline=deadline, follow=follow
        )
        if all(one.done.is_set() for one in sent):
            last = sent[-1].result
            if last is None or any(one.failure is not None for one in sent):
                return Created(at, result, None)
            attrs = (*last.attrs, *result.attrs[1:])
            return Created(at, replace(result, attrs=attrs), {label.name: value})
        client.abandoned(op)  # a full batch has ended behind the create
        with trio.move_on_at(deadline):
            for one in sent:
                await one.done.wait()
        return Created(at, result, None)

    def _drop_earlier(self, change: PendingOp) -> None:
        """Drop what another task has cached of the new inode before this change."""
        inode = self._client.inodes.get(change.op.ino)
        if inode is not None and inode.modes:
            self._client.abandoned(change.op)
