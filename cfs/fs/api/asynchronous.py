"""The trio client: operations on paths, named after those of the `os` module.

Operations run with the credentials and the umask that the process had when it connected. Every
change to the namespace is durable on return: no daemon outlives the program to write it back, and
worker processes often exit without running any cleanup.
"""

from __future__ import annotations

import errno
import os
import posixpath
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from stat import S_IMODE, S_ISDIR, S_ISREG
from typing import Any

import trio

from cfs.core.api import admin
from cfs.core.api.cluster import Role
from cfs.core.api.meta import Attr, Caller
from cfs.core.api.methods import ROOT_ADMIN, ROOT_SNAPSHOTS
from cfs.core.api.snapshots import GetSnapshots
from cfs.core.api.volumes import name_in
from cfs.core.errors import FsError, Refused
from cfs.core.ledger import UNIDENTIFIED
from cfs.core.meta import access
from cfs.core.meta.entries import DOTS
from cfs.fs.api.async_file import AsyncFile, flags_of
from cfs.fs.api.os_errors import os_errors
from cfs.fs.api.records import AnyPath, DirEntry, Snapshot, stat_result
from cfs.fs.api.resolver import Location, resolve
from cfs.fs.gateway.privileges import drop_privileges
from cfs.fs.node import discovery
from cfs.fs.node.client_node import ClientNode

OPEN_ATTEMPTS = 100
"""How often `open` resolves a path again while other clients create or replace the file."""
COPY_BYTES = 1 << 62
"""The largest range that one request copies by reference."""
SNAPSHOT_TIMEOUT_S = 120.0
"""The timeout of snapshot commands, which wait for every client to flush its dirty data."""


def find_identity(directory: AnyPath | None) -> Path:
    """Return the directory that holds the client's credentials for the cluster.

    That is `directory` or one inside it. With None, the default locations are searched.
    """
    if directory is None:
        return discovery.find((*discovery.CLIENTS, Role.ADMIN))[0].absolute()
    return discovery.client_in(Path(os.fsdecode(directory)).expanduser().absolute())


@asynccontextmanager
async def connect_async(directory: AnyPath | None = None) -> AsyncIterator[AsyncClient]:
    """Connect to a cluster for the duration of an `async with` block.

    See `connect`.
    """
    node = ClientNode(find_identity(directory))
    failure: Exception | None = None
    async with trio.open_nursery() as nursery:
        try:
            files = await node.start(nursery)
            files.client.programs.default = UNIDENTIFIED
            try:
                yield AsyncClient(node)
            finally:
                with os_errors():
                    await files.close()
        except Exception as error:  # noqa: BLE001 - the nursery would wrap it in a group
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


class AsyncClient:
    """A connection to a cluster, for trio programs. File operations raise `OSError`."""

    def __init__(self, node: ClientNode) -> None:
        self.files = node.files
        """This connection's low-level file system API, which takes inode numbers, not paths."""
        self._process = node.process
        self._uid, self._gid = os.geteuid(), os.getegid()
        self._caller = Caller(self._uid, self._gid, tuple(os.getgroups())) if self._uid else None
        self._umask = _read_umask()

    async def open(self, path: AnyPath, mode: str = "rb", *, permissions: int = 0o666) -> AsyncFile:
        """Open a file in a binary mode. A new file gets `permissions`, less the umask."""
        flags = flags_of(mode)
        if "b" not in mode:
            raise ValueError(f"mode {mode!r} is a text mode: the trio client needs a mode with b")
        with os_errors(path):
            if flags != os.O_RDONLY:
                self._require_writable()
            handle = await self._open(path, flags, permissions)
        file = AsyncFile(self.files, handle, name=path, flags=flags, caller=self._caller)
        if flags & os.O_APPEND:
            try:
                await file.seek(0, os.SEEK_END)
            except BaseException:
                await trio.aclose_forcefully(file)
                raise
        return file

    async def stat(self, path: AnyPath, *, follow_symlinks: bool = True) -> os.stat_result:
        """Return the attributes of a file or directory."""
        with os_errors(path):
            return stat_result(await self._attr(path, follow=follow_symlinks))

    async def exists(self, path: AnyPath) -> bool:
        """Return whether a path exists. A timeout or a denied search raises an error."""
        try:
            await self.stat(path)
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    async def listdir(self, path: AnyPath = "/") -> list[str]:
        """Return the names in a directory, in arbitrary order."""
        with os_errors(path):
            pages = self.files.pages((await self._attr(path)).ino, plain=True, caller=self._caller)
            return [os.fsdecode(entry.name) async for page in pages for entry in page]

    async def scandir(self, path: AnyPath = "/") -> list[DirEntry]:
        """Return the entries of a directory with their attributes, in arbitrary order."""
        entries = []
        with os_errors(path):
            directory = await self._attr(path)
            async with aclosing(self.files.pages(directory.ino, caller=self._caller)) as pages:
                async for page in pages:
                    access.check(directory, self._caller, os.X_OK)
                    for entry in page:
                        if (attr := self.files.fresh(entry)) is not None:
                            name = os.fsdecode(entry.name)
                            child = posixpath.join(os.fsdecode(path), name)
                            entries.append(DirEntry(name, child, stat_result(attr)))
        return entries

    async def mkdir(self, path: AnyPath, mode: int = 0o777) -> None:
        """Create a directory."""
        async with self._change(path):
            new = await self._locate(path)
            new.require_vacant(for_directory=True)
            await self.files.mkdir(
                new.parent,
                new.name,
                mode,
                uid=self._uid,
                gid=self._gid,
                umask=self._umask,
                caller=self._caller,
            )

    async def makedirs(self, path: AnyPath, mode: int = 0o777, *, exist_ok: bool = False) -> None:
        """Create a directory and its missing parents. `mode` applies to the last directory."""
        parent = posixpath.dirname(os.fsdecode(path).rstrip("/"))
        if parent and not await self.exists(parent):
            with suppress(FileExistsError):
                await self.makedirs(parent)
        try:
            await self.mkdir(path, mode)
        except FileExistsError:
            if not (exist_ok and S_ISDIR((await self.stat(path)).st_mode)):
                raise

    async def remove(self, path: AnyPath) -> None:
        """Remove a file or a symbolic link."""
        async with self._change(path):
            old = await self._locate(path)
            if old.name in DOTS:
                raise FsError(errno.EISDIR)
            await self.files.unlink(old.parent, old.name, caller=self._caller)

    async def rmdir(self, path: AnyPath) -> None:
        """Remove an empty directory."""
        async with self._change(path):
            old = await self._locate(path)
            if old.name in DOTS:
                raise FsError(errno.EINVAL if old.name == b"." else errno.ENOTEMPTY)
            await self.files.rmdir(old.parent, old.name, caller=self._caller)

    async def rename(self, source: AnyPath, target: AnyPath) -> None:
        """Rename a file or directory atomically, replacing an existing target."""
        async with self._change(source, target):
            old, new = await self._locate(source), await self._locate(target)
            if old.name in DOTS or new.name in DOTS:
                raise FsError(errno.EBUSY)
            if not S_ISDIR(old.existing().mode) and new.wants_directory:
                raise FsError(errno.ENOTDIR)
            if old.existing().ino in new.ancestors:
                raise FsError(errno.EINVAL)
            if new.attr is not None and new.attr.ino in old.ancestors:
                raise FsError(errno.ENOTEMPTY)
            await self.files.rename(old.parent, old.name, new.parent, new.name, caller=self._caller)

    async def symlink(self, target: AnyPath, path: AnyPath) -> None:
        """Create a symbolic link at `path` that points to `target`."""
        async with self._change(target, path):
            new = await self._locate(path)
            new.require_vacant()
            await self.files.symlink(
                new.parent,
                new.name,
                os.fsencode(target),
                uid=self._uid,
                gid=self._gid,
                caller=self._caller,
            )

    async def readlink(self, path: AnyPath) -> str:
        """Return the target of a symbolic link."""
        with os_errors(path):
            link = await self._attr(path, follow=False)
            return os.fsdecode(await self.files.readlink(link.ino))

    async def chmod(self, path: AnyPath, mode: int) -> None:
        """Change the permission bits of a file or directory."""
        async with self._change(path):
            attr = await self._attr(path)
            await self.files.setattr(attr.ino, mode=S_IMODE(mode), caller=self._caller)

    async def utime(self, path: AnyPath, *, ns: tuple[int, int] | None = None) -> None:
        """Set the access and modification times in nanoseconds, by default to the present."""
        atime_ns, mtime_ns = ns or (self._process.file_clock.time_ns(),) * 2
        async with self._change(path):
            attr = await self._attr(path)
            await self.files.setattr(
                attr.ino, atime_ns=atime_ns, mtime_ns=mtime_ns, now=ns is None, caller=self._caller
            )

    async def copyfile(self, source: AnyPath, target: AnyPath) -> None:
        """Copy the contents of a file. The copy shares the stored data of a large source."""
        files = self.files
        async with self._change(source, target), AsyncExitStack() as handles:
            reader = await self._open(source, os.O_RDONLY, 0)
            handles.push_async_callback(files.release, reader)
            existing = (await self._locate(target, follow=True)).attr
            if existing is not None and existing.ino == files.handle(reader).file.ino:
                raise FsError(errno.EINVAL, "the source and the target are the same file")
            writer = await self._open(target, flags_of("w"), 0o666)
            handles.push_async_callback(files.release, writer)
            offset = 0
            while count := await files.copy_file_range(reader, offset, writer, offset, COPY_BYTES):
                offset += count
            await files.fsync(writer)

    async def sync(self) -> None:
        """Make the writes to all files that are still open durable."""
        with os_errors():
            await self.files.sync()

    async def list_snapshots(self, path: AnyPath = "/") -> list[Snapshot]:
        """Return all snapshots of the volume that contains a path, oldest first."""
        with os_errors(path):
            request = GetSnapshots(volume=(await self._attr(path)).volume)
        reply = await self._process.leader.call(ROOT_SNAPSHOTS, request)
        return [
            Snapshot(record.name, record.path, datetime.fromtimestamp(record.created_ms / 1e3, UTC))
            for record in sorted(reply.snapshots, key=lambda record: record.created_ms)
        ]

    async def create_snapshot(self, name: str, path: AnyPath = "/") -> None:
        """Take a snapshot of a directory. This needs an administrator's identity."""
        with os_errors(path):
            attr = await self._attr(path)
            if not S_ISDIR(attr.mode):
                raise FsError(errno.ENOTDIR)
            label = (await self.files.path_of(attr.ino)).decode(errors="backslashreplace")
        await self._administer(admin.SnapshotCreate(name=name, scope=attr.ino, path=label))

    async def delete_snapshot(self, name: str, path: AnyPath = "/") -> None:
        """Delete a snapshot of the volume that contains a path, as an administrator."""
        with os_errors(path):
            attr = await self._attr(path)
            if not S_ISDIR(attr.mode):
                raise FsError(errno.ENOTDIR)
            volume = name_in(os.fsdecode(await self.files.path_of(attr.ino)), attr.volume)
        await self._administer(admin.snapshot_deletion(name, volume))

    async def _administer(self, command: admin.Request[Any]) -> None:
        process = self._process
        if process.member.role != Role.ADMIN:
            raise Refused(
                f"{process.directory} is not an administrator's directory: "
                "connect with one to create or delete snapshots"
            )
        await process.leader.call(ROOT_ADMIN, admin.pack(command), timeout_s=SNAPSHOT_TIMEOUT_S)

    async def _open(self, path: AnyPath, flags: int, permissions: int) -> int:
        """Open or create a regular file, and return its handle."""
        for _ in range(OPEN_ATTEMPTS):
            location = await self._locate(path, follow=not flags & os.O_EXCL)
            try:
                return await self._open_at(location, flags, permissions)
            except FsError as error:
                # Another client may have created or replaced the file since the lookup.
                raced = error.errno == (errno.EEXIST if location.attr is None else errno.ENOENT)
                if not raced or flags & os.O_EXCL:
                    raise
        raise FsError(errno.EBUSY, "other clients keep replacing the file")

    async def _open_at(self, location: Location, flags: int, permissions: int) -> int:
        if flags & os.O_CREAT and location.wants_directory:
            raise FsError(errno.EISDIR)
        if flags & os.O_EXCL or (flags & os.O_CREAT and location.attr is None):
            location.require_vacant()
            handle, _ = await self.files.create_file(
                location.parent,
                location.name,
                permissions,
                flags | os.O_EXCL,
                uid=self._uid,
                gid=self._gid,
                umask=self._umask,
                caller=self._caller,
            )
            return handle
        attr = location.existing()
        if not S_ISREG(attr.mode):
            raise FsError(errno.EISDIR if S_ISDIR(attr.mode) else errno.ENXIO)
        if flags & os.O_TRUNC:
            access.check(attr, self._caller, access.wanted(flags))
            await drop_privileges(self.files, attr.ino, self._caller)
        return await self.files.open(attr.ino, flags, caller=self._caller)

    async def _locate(self, path: AnyPath, *, follow: bool = False) -> Location:
        await trio.lowlevel.checkpoint()  # a loop of cache hits must not starve lease renewals
        return await resolve(self.files, path, self._caller, follow=follow)

    async def _attr(self, path: AnyPath, *, follow: bool = True) -> Attr:
        follow = follow or os.fsencode(path).endswith(b"/")
        return (await self._locate(path, follow=follow)).existing()

    @asynccontextmanager
    async def _change(self, path: AnyPath, other: AnyPath | None = None) -> AsyncIterator[None]:
        """Wrap a change to the namespace: translate its errors and wait until it is durable."""
        with os_errors(path, other):
            self._require_writable()
            yield
            await self.files.sync_names()

    def _require_writable(self) -> None:
        if self._process.member.role == Role.READER:
            raise FsError(errno.EROFS)


def _read_umask() -> int:
    """Read the umask from /proc, because `os.umask` would change it for other threads."""
    status = Path("/proc/self/status").read_bytes()
    return int(status.partition(b"\nUmask:")[2].split()[0], 8)
