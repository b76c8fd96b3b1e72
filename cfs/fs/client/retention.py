"""Reading and changing the protection of inodes: retention, legal holds and chattr's attributes.

These are the methods of `Files.retention`. The shards enforce the rules, which
`cfs.core.meta.protection` lists; a refusal is EPERM with `protected` in its `detail`. Every change
is durable on return, commits the buffered writes of all clients first, and needs feature level 4
(else `Refused`, with the reason `level`). `Attr.protection` shows the same as `get`, in listings
and snapshots too.

A gateway implements S3 Object Lock this way:

1. Set `keeps_versions` once. Then this client, unlike a mount, may link, rename and unlink a
   locked file, but it cannot remove or replace the last name either.
2. Call `anchor` for the directory of a locked object, so that no mount can move the object away by
   renaming a directory above it.
3. Write the object and set its mtime, then call `set`. A file of `Files.create_unnamed` can be
   locked before it gets its name. Mode, owner and extended attributes can still change afterwards.
4. Before deleting a version, ask `is_locked`: the shard refuses only the last of several names.
   To bypass governance retention, call `clear` with `bypass_governance`, then delete.
"""

from __future__ import annotations

import errno

from cfs.core import levels
from cfs.core.api.meta import Attr, Caller, Protect
from cfs.core.api.protection import PROTECTION_LEVEL, UNPROTECTED, Protection, Retention
from cfs.core.errors import FsError
from cfs.core.ids import ALL_VOLUMES, ROOT_INO
from cfs.core.meta import protection
from cfs.fs.client.client import Client
from cfs.fs.client.names import Names
from cfs.fs.client.numbers import check_not_snapshot


class Protections:
    """Retention, legal hold and chattr operations; only for root or the owner (else EPERM)."""

    def __init__(self, client: Client, names: Names) -> None:
        self._client = client
        self._names = names

    @property
    def keeps_versions(self) -> bool:
        """Whether this client may change the names of files under S3 Object Lock.

        For the S3 gateway only.
        """
        return self._names.keeps_versions

    @keeps_versions.setter
    def keeps_versions(self, value: bool) -> None:
        self._names.keeps_versions = value

    async def get(self, ino: int) -> Protection:
        """Return the retention, legal hold and flags of an inode.

        Its retention period may have ended. Raises ENOENT.
        """
        return (await self._names.getattr(ino)).protection or UNPROTECTED

    def is_locked(self, attr: Attr) -> bool:
        """Return whether a file has a legal hold or, by this client's clock, is retained."""
        return protection.is_locked(attr.protection, self._client.expiry_clock.time_ns())

    async def set(
        self,
        ino: int,
        *,
        retention: Retention | None = None,
        legal_hold: bool | None = None,
        bypass_governance: bool = False,
        caller: Caller | None = None,
    ) -> Attr:
        """Set a file's retention period, legal hold, or both; None leaves one unchanged.

        A period that has not ended can be extended. Shortening it or changing its mode needs
        `bypass_governance`, and is impossible in compliance mode. Raises EPERM, ENOENT, EINVAL
        (not a regular file, or a date after 2262).
        """
        op = Protect(
            ino=ino,
            sets_retention=retention is not None,
            retention=retention,
            legal_hold=legal_hold,
            bypass_governance=bypass_governance,
            caller=caller,
        )
        return await self._send(op, "Object Lock")

    async def clear(
        self, ino: int, *, bypass_governance: bool = False, caller: Caller | None = None
    ) -> Attr:
        """Remove the retention period of a file; a legal hold stays. Rules and errors as `set`."""
        op = Protect(
            ino=ino, sets_retention=True, bypass_governance=bypass_governance, caller=caller
        )
        return await self._send(op, "Object Lock")

    async def anchor(self, directory: int, top: int) -> None:
        """Forbid renaming `directory` and its ancestors up to and including `top`, permanently.

        They can still be removed when they are empty. Directories that are anchored already cost
        no change. Raises ENOENT, ENOTDIR.
        """
        while directory != ROOT_INO:
            attr = await self._names.getattr(directory)
            if attr.volume == ALL_VOLUMES:
                return
            if attr.protection is None or not attr.protection.anchored:
                attr = await self._send(Protect(ino=directory, anchor=True), "Object Lock")
            if directory == top:
                return
            directory = attr.parent

    async def set_flags(
        self,
        ino: int,
        *,
        immutable: bool | None = None,
        append_only: bool | None = None,
        caller: Caller | None = None,
    ) -> Attr:
        """Set or clear the chattr(1) flags; None leaves one unchanged. Root only (else EPERM)."""
        op = Protect(ino=ino, immutable=immutable, append_only=append_only, caller=caller)
        return await self._send(op, "chattr")

    async def clear_expired(self, attr: Attr) -> Attr:
        """Remove a retention period that has ended, so that the file can be written again.

        This client's clock only decides whether the shard is asked. Raises EPERM when the shard's
        clock disagrees.
        """
        held = attr.protection
        if held is None or held.retention is None or held.immutable or self.is_locked(attr):
            return attr
        try:
            return await self.clear(attr.ino)
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return attr  # removed but still open: it stays read-only

    async def _send(self, op: Protect, feature: str) -> Attr:
        check_not_snapshot(op.ino)
        client = self._client
        levels.require(PROTECTION_LEVEL, client.router.level(), feature)
        shard = client.inodes[op.ino].shard
        with client.replies.request() as token:
            _, result = await client.session.mutate(shard, op, deadline=client.deadline())
            client.cache.store_change(result.attrs[0], token)
        return self._names.view(result.attrs[0])
