"""Executes control requests, confined to what the caller could do through its view of the mount.

A container is often given one directory as a bind mount, and the daemon does not see which. So the
kernel resolves every path: the target is the directory that receives the request, and the source is
named by a handle that the caller has read from it. A tree is refused if the caller has other mounts
inside it, which may hide files or make them read-only. The caller's user and groups are checked as
on any access; root counts as an ordinary user unless it has the capabilities for file access.

Root with CAP_SYS_ADMIN is exempt, because it can change its view at will.
"""

from __future__ import annotations

import errno
import hmac
import secrets
from collections.abc import Collection
from dataclasses import dataclass
from struct import Struct
from typing import Any

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.attr import UNPRIVILEGED
from cfs.core.api.meta import Attr, Caller
from cfs.core.api.trees import CloneTree, ControlJob
from cfs.core.errors import CfsError, FsError, NotFound, Refused
from cfs.core.formats import UNREADABLE
from cfs.core.ids import ROOT_INO
from cfs.core.meta.entries import DOTS
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import identity, inode_of
from cfs.fs.client.traffic import read_traffic
from cfs.fs.client.tree_copy import copy_file
from cfs.fs.gateway.fuse import comparisons, mount_table
from cfs.fs.gateway.fuse.callers import Capability, read_thread
from cfs.fs.gateway.fuse.control_requests import BITMAP_BYTES, ControlRequest, bit_of
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.fuse.loss_reports import report_losses
from cfs.fs.gateway.fuse.page_writes import PageWrites
from cfs.fs.gateway.fuse.permissions import Origin, Permissions
from cfs.fs.gateway.fuse.warmup import warm_up

HANDLE_S = 60.0
"""How long a handle is valid."""
REPLIES_MAX = 64
"""Maximum number of replies that a mount keeps for `cfs` commands to read."""
DEPTH_MAX = 4096
_HANDLE = Struct("=Qd")
"""The inode and the expiry, which are followed by their HMAC under a key of this process."""
_FILE_ACCESS = (Capability.CHOWN, Capability.DAC_OVERRIDE, Capability.FOWNER)


@dataclass(frozen=True, slots=True)
class _Sender:
    """The process that sent a request, and the directory that received it."""

    directory: int
    thread: int
    caller: Caller | None
    """None for the machine's administrator."""


class ControlService:
    """Serves the control requests of one mount."""

    def __init__(
        self, files: Files, inodes: Inodes, permissions: Permissions, page_writes: PageWrites
    ) -> None:
        self.enabled = True
        self.root: int = ROOT_INO
        self.device: str | None = None
        """The mount's device number, as `major:minor`."""
        self._files = files
        self._inodes = inodes
        self._permissions = permissions
        self._page_writes = page_writes
        self._key = secrets.token_bytes(32)
        self._replies: dict[tuple[int, int, int], bytes] = {}
        """The last reply through `ATTRIBUTE`, by uid, thread and directory."""

    def handle_of(self, ino: int) -> bytes:
        """Return the value of an inode's `HANDLE_ATTRIBUTE`."""
        body = _HANDLE.pack(ino, trio.current_time() + HANDLE_S)
        return body + hmac.digest(self._key, body, "sha256")

    async def losses(self, origin: Origin, ino: int) -> bytes:
        """Return the value of an inode's `loss_queries.ATTRIBUTE`."""
        caller, is_root = self._caller(origin), ino == self.root
        return await report_losses(self._files, self._inodes, ino, caller, is_root=is_root)

    async def submit(self, origin: Origin, directory: int, body: bytes) -> None:
        """Execute a request that was written to `ATTRIBUTE`, and keep the reply."""
        reply = await self.execute(origin, directory, body, may_change=True)
        key = origin.uid, origin.pid, directory
        self._replies.pop(key, None)
        while len(self._replies) >= REPLIES_MAX:
            del self._replies[next(iter(self._replies))]
        self._replies[key] = reply

    def reply(self, origin: Origin, directory: int) -> bytes:
        """Return the reply to a thread's last `submit`. Raises ENODATA."""
        try:
            return self._replies[origin.uid, origin.pid, directory]
        except KeyError:
            raise FsError(errno.ENODATA) from None

    async def execute(
        self, origin: Origin, directory: int, body: bytes, *, may_change: bool
    ) -> bytes:
        """Return a request's encoded result or error. Raises ENOTTY unless it `may_change`."""
        try:
            request = msgspec.msgpack.decode(body, type=ControlRequest)
            if may_change or not request.is_change:
                sender = _Sender(directory, origin.pid, self._caller(origin))
                return msgspec.msgpack.encode(await self._execute(sender, request))
        except (CfsError, *UNREADABLE) as error:
            return msgspec.msgpack.encode({"error": str(error)})
        raise FsError(errno.ENOTTY)

    def _caller(self, origin: Origin) -> Caller | None:
        if (caller := self._permissions.credentials(origin)) is not None:
            return caller
        thread = read_thread(origin.pid)
        if thread is None:  # in another pid namespace
            return Caller()
        if not all(map(thread.has_here, _FILE_ACCESS)):
            return Caller(0, thread.gid, (*thread.groups, UNPRIVILEGED))
        return None if thread.has_here(Capability.SYS_ADMIN) else Caller(0, thread.gid)

    async def _execute(self, sender: _Sender, request: ControlRequest) -> dict[str, Any]:
        files, directory, caller = self._files, sender.directory, sender.caller
        if not self.enabled and request != ControlRequest(sync=True):
            raise Refused(
                "this mount refuses control requests (--no-control); use another mount, "
                "or copy the files with cp"
            )
        if request.warm_up is not None:
            await self._check_uncovered(sender, names={part.name for part in request.warm_up})
            return msgspec.structs.asdict(await warm_up(files, directory, caller, request.warm_up))
        if request.compare or request.comparison:
            await self._check_uncovered(sender, trees={directory} if request.compare else set())
            if request.compare:
                await self._page_writes.collect()
            return await _compare(files, directory, request, caller)
        if request.sync:
            await self._page_writes.sync()
            return {"traffic": await read_traffic(files.client)} if request.traffic else {}
        return await (self._job if request.job else self._copy)(sender, request)

    async def _job(self, sender: _Sender, request: ControlRequest) -> dict[str, Any]:
        files, caller = self._files, sender.caller
        job = await files.job(request.job, caller)
        if caller is not None and "parent" in job:  # earlier releases do not name the target
            tops = {sender.directory, self._inode_in(request.handle) if request.handle else 0}
            if not await self._is_below(job["parent"], tops):
                raise NotFound(
                    f"there is no job {request.job} of yours in this part of the file system; "
                    "an administrator sees all: cfs admin jobs"
                )
        if not request.action:
            return job
        return await files.control_job(
            ControlJob(number=request.job, action=request.action, rate=request.rate, caller=caller)
        )

    async def _copy(self, sender: _Sender, request: ControlRequest) -> dict[str, Any]:
        files, directory, caller, name = self._files, sender.directory, sender.caller, request.name
        if name in DOTS or b"/" in name or b"\0" in name:
            raise FsError(errno.EINVAL)
        unprivileged_root = caller is not None and not caller.uid and not caller.is_root
        if unprivileged_root and files.client.router.level() < levels.UNPRIVILEGED_ROOT:
            raise Refused(
                "root without capabilities can clone and restore only from feature level "
                f"{levels.UNPRIVILEGED_ROOT}; copy the files with cp"
            )
        source = await self._source(request, caller)
        trees = {source} if name else {source, directory}
        await self._check_uncovered(sender, trees=trees, names={name})
        if request.restore and (attr := await files.getattr(source)).nlink == 0 and name:
            return await _copy_from_trash(files, attr, directory, name, caller)
        await self._page_writes.collect()
        return await files.take_tree(
            CloneTree(
                source=source,
                parent=directory,
                name=name,
                path=request.path,
                restore=request.restore,
                remove=request.remove,
                caller=caller,
                rate=request.rate,
                class_only=request.class_only,
            )
        )

    async def _source(self, request: ControlRequest, caller: Caller | None) -> int:
        if request.handle:
            return self._inode_in(request.handle)
        if caller is not None:
            raise Refused(
                "the request does not prove that you can reach its source; use the cfs command "
                "of the release that this mount runs"
            )
        source = self.root
        for name in filter(None, request.source.split(b"/")):
            if name in DOTS:
                raise FsError(errno.EINVAL)
            source = (await self._files.lookup(source, name)).ino
        return source

    def _inode_in(self, handle: bytes) -> int:
        body, tag = handle[: _HANDLE.size], handle[_HANDLE.size :]
        if hmac.compare_digest(tag, hmac.digest(self._key, body, "sha256")):
            ino, expiry = _HANDLE.unpack(body)
            if trio.current_time() < expiry:
                return int(ino)
        raise Refused("the handle has expired, or is from another mount; run the command again")

    async def _is_below(self, ino: int, tops: set[int]) -> bool:
        for _ in range(DEPTH_MAX):
            if ino in tops:
                return True
            try:
                attr = await self._files.getattr(ino)
            except FsError:
                break
            if ino == self._files.client.root or not attr.nlink:
                break
            ino = attr.parent
        return self._files.client.root in tops

    async def _check_uncovered(
        self, sender: _Sender, *, trees: Collection[int] = (), names: Collection[bytes] = ()
    ) -> None:
        """Refuse if the sender has a mount inside `trees`, or at or below one of its `names`."""
        if sender.caller is None or self.device is None or not (trees or names):
            return
        for point, path in mount_table.covered_paths(sender.thread, self.device).items():
            at = self.root
            for name in filter(None, path.split(b"/")):
                if at in trees or (at == sender.directory and name in names):
                    raise Refused(
                        f"another file system is mounted at {point}; unmount it, or choose a "
                        "tree without mount points"
                    )
                try:
                    at = (await self._files.lookup(at, name)).ino
                except FsError:
                    break


async def _compare(
    files: Files, directory: int, request: ControlRequest, caller: Caller | None
) -> dict[str, Any]:
    """Answer `cfs snapshot diff`. A clear bit in `changed` marks identical subtrees."""
    if request.comparison:
        names, after = await comparisons.page(
            files, request.comparison, directory, request.after, caller
        )
        return {"names": names, "after": after}
    if identity(request.compare) != identity(directory):
        raise Refused("only two versions of the same directory can be compared")
    number, directories = await comparisons.start(
        files, directory, inode_of(request.compare), caller
    )
    bitmap = bytearray(BITMAP_BYTES)
    for byte, bit in map(bit_of, directories):
        bitmap[byte] |= 1 << bit
    return {"changed": bytes(bitmap), "comparison": number}


async def _copy_from_trash(
    files: Files, attr: Attr, directory: int, name: bytes, caller: Caller | None
) -> dict[str, Any]:
    """Restore a deleted file from the trash directly, without starting a background job.

    A job per file would be much slower.
    """
    await copy_file(files, attr, directory, name, caller)
    return {"id": 0}
