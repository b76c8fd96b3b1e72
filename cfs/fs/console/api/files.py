"""Routes for directories, snapshots and the trash. Paths never follow symbolic links."""

from __future__ import annotations

import errno
import heapq
import os
import stat
from contextlib import aclosing
from functools import partial
from pathlib import PurePath
from typing import Annotated, Literal

import msgspec
import trio

from cfs.core.api import admin
from cfs.core.api.meta import Attr
from cfs.core.api.methods import ROOT_SNAPSHOTS
from cfs.core.api.snapshots import PATH_XATTR, ROOT_PREFIX, GetSnapshots, is_local
from cfs.core.api.trees import CloneTree
from cfs.core.api.volumes import DEFAULT_NAME, name_in, path_of, split_path
from cfs.core.errors import FsError, Malformed, NotFound, Refused
from cfs.core.ids import DEFAULT_VOLUME, ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.client.trash import NAME as TRASH_NAME
from cfs.fs.client.trash import trash_ino
from cfs.fs.console.routing import (
    Call,
    FilePath,
    Input,
    Name,
    Routes,
    UserCall,
    VolumeName,
    duration,
    shell,
)
from cfs.fs.console.trash_reader import ENTRIES_MAX, read_latest
from cfs.fs.display.escaping import stored_path
from cfs.fs.trash.calls import Place
from cfs.fs.trash.client_calls import ClientCalls
from cfs.fs.trash.undelete import undelete_at

routes = Routes()
ROWS_MAX = 500
SCAN_MAX = 100_000
"""The most entries of a directory that one listing searches."""
_SNAPSHOTS = b".snapshots"
Search = Annotated[str, msgspec.Meta(max_length=255, description="Text that names must contain.")]
FileType = Literal["directory", "file", "other"]


class SnapshotName(Input, frozen=True, kw_only=True):
    """A snapshot."""

    name: Name


class InVolume(Input, frozen=True, kw_only=True):
    """A volume."""

    volume: VolumeName = DEFAULT_NAME


class VolumeSnapshot(InVolume, frozen=True, kw_only=True):
    """A snapshot of a volume."""

    name: Name


class LiveDirectory(Input, frozen=True, kw_only=True):
    """A directory."""

    path: FilePath = "/"
    search: Search = ""


class NewSnapshot(SnapshotName, frozen=True, kw_only=True):
    """The name and directory of a new snapshot."""

    path: FilePath = "/"


class SnapshotDirectory(SnapshotName, frozen=True, kw_only=True):
    """A directory in a snapshot."""

    path: FilePath = "/"
    search: Search = ""


class Rollback(SnapshotName, frozen=True, kw_only=True):
    """A path to roll back. Without `keep_new`, files created since the snapshot are removed."""

    path: FilePath
    keep_new: bool = True


class TrashSearch(InVolume, frozen=True, kw_only=True):
    """A filter for a volume's trash."""

    search: Search = ""


class DeletedPath(Input, frozen=True, kw_only=True):
    """A path from the listing of the trash."""

    path: FilePath


class Retention(Input, frozen=True, kw_only=True):
    """How long deleted files are kept; 0 disables the trash."""

    keep_s: Annotated[int, msgspec.Meta(ge=0, le=3650 * 86_400)]


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot; `schedule` is empty if it was taken manually."""

    name: str
    path: str
    created_ms: int
    schedule: str
    local: bool
    volume: str


class Snapshots(msgspec.Struct, frozen=True, kw_only=True):
    """The snapshots, newest first, and their schedules."""

    snapshots: list[Snapshot]
    schedules: tuple[admin.Schedule, ...]


class File(msgspec.Struct, frozen=True, kw_only=True):
    """An entry of a directory."""

    name: str
    type: FileType
    size: int
    uid: int
    modified_ms: int


class Listing(msgspec.Struct, frozen=True, kw_only=True):
    """Entries of a directory, subdirectories first."""

    entries: list[File]
    truncated: bool
    user_names: dict[str, str]
    """The names that S3 or the console's machine knows, by uid."""


class Deleted(msgspec.Struct, frozen=True, kw_only=True):
    """A deleted file or tree. The number and size of its entries are lower bounds if `partial`."""

    path: str
    type: FileType
    entries: int
    size: int
    removed_ms: int
    partial: bool


class Trash(msgspec.Struct, frozen=True, kw_only=True):
    """Deleted files and trees, newest first."""

    keep_s: int
    entries: list[Deleted]
    truncated: bool


class Restored(msgspec.Struct, frozen=True, kw_only=True):
    """The number of files and directories that were restored."""

    restored: int
    hidden: int = 0
    """The S3 versions, and the objects whose keys are no paths, that stay in the trash."""


@routes.query("/snapshots", "operator")
async def list_snapshots(call: Call, request: InVolume) -> Snapshots:
    """List the snapshots of a volume, and their schedules."""
    number = DEFAULT_VOLUME
    if request.volume != DEFAULT_NAME:
        number = (await call.command(admin.VolumeList(name=request.volume))).volumes[0].number
    reply = await call.cluster.process.leader.call(ROOT_SNAPSHOTS, GetSnapshots(volume=number))
    snapshots = [
        Snapshot(
            name=s.name,
            path=s.path,
            created_ms=s.created_ms,
            schedule=s.schedule.split("/")[0],
            local=is_local(s.epoch),
            volume=name_in(s.path, s.volume),
        )
        for s in sorted(reply.snapshots, key=lambda s: -s.created_ms)
    ]
    schedules = (await call.command(admin.ScheduleList())).schedules
    own = tuple(schedule for schedule in schedules if schedule.volume == request.volume)
    return Snapshots(snapshots=snapshots, schedules=own)


@routes.action(
    "/snapshots", "operator", lambda r: shell("snapshot create", r.name, path=r.path.rstrip("/"))
)
async def create_snapshot(call: Call, request: NewSnapshot) -> admin.SnapshotCreated:
    """Take a snapshot of a directory."""
    path = "/" + os.fsdecode(b"/".join(_components(request.path)))
    scope = await call.command(admin.Resolve(path=path))
    if not scope.directory:
        raise Refused(f"{path} is not a directory; take a snapshot of its parent")
    return await call.command(admin.SnapshotCreate(name=request.name, scope=scope.ino, path=path))


def _delete_command(request: VolumeSnapshot) -> str:
    option = "" if request.volume == DEFAULT_NAME else f" --volume {request.volume}"
    return shell(f"snapshot delete{option}", request.name)


@routes.action("/snapshots/delete", "administrator", _delete_command)
async def delete_snapshot(call: Call, request: VolumeSnapshot) -> admin.Done:
    """Delete a snapshot."""
    return await call.command(admin.snapshot_deletion(request.name, request.volume))


@routes.query("/files", "operator")
async def browse(call: Call, request: LiveDirectory) -> Listing:
    """List up to 500 entries of a directory."""
    async with call.cluster.files() as files:
        directory = await _walk(files, _components(request.path))
        if directory is None:
            raise NotFound(f"{request.path} does not exist; list its parent")
        return await _listing(call, files, directory, request)


@routes.query("/snapshots/files", "operator")
async def browse_snapshot(call: Call, request: SnapshotDirectory) -> Listing:
    """List up to 500 entries of a directory in a snapshot."""
    async with call.cluster.files() as files:
        directory = await _in_snapshot(files, request.name, request.path)
        return await _listing(call, files, directory, request)


async def _listing(
    call: Call, files: Files, directory: Attr, request: LiveDirectory | SnapshotDirectory
) -> Listing:
    if not stat.S_ISDIR(directory.mode):
        raise Refused(f"{request.path} is not a directory; list its parent")
    entries: list[File] = []
    scanned, search = 0, request.search.casefold()
    async with aclosing(files.pages(directory.ino)) as pages:
        async for page in pages:
            entries += [
                _file(name, listed.attr or await files.getattr(listed.ino))
                for listed in page
                if search in (name := os.fsdecode(listed.name)).casefold()
            ]
            scanned += len(page)
            if len(entries) > ROWS_MAX or scanned > SCAN_MAX:
                break
    entries.sort(key=lambda entry: (entry.type != "directory", entry.name))
    truncated = len(entries) > ROWS_MAX or scanned > SCAN_MAX
    names = await call.cluster.user_names((e.uid for e in entries[:ROWS_MAX]), directory.volume)
    return Listing(entries=entries[:ROWS_MAX], truncated=truncated, user_names=names)


@routes.action(
    "/snapshots/restore",
    "operator",
    lambda r: shell("snapshot restore", r.name, path=r.path, keep_new=r.keep_new, detach=True),
)
async def restore_from_snapshot(call: Call, request: Rollback) -> admin.JobId:
    """Start a job that rolls a file or directory back to a snapshot."""
    names = _components(request.path)
    async with call.audited("snapshot_restore", request), call.cluster.files() as files:
        require_primary(call)
        source = await _in_snapshot(files, request.name, request.path)
        parent = await _walk(files, names[:-1])
        if parent is None or not stat.S_ISDIR(parent.mode):
            raise NotFound(f"the directory of {request.path} no longer exists; restore that")
        job = await files.take_tree(
            CloneTree(
                source=source.ino,
                parent=parent.ino,
                name=names[-1] if names else b"",
                path=stored_path(request.path),
                restore=True,
                remove=not request.keep_new,
                caller=None,
                started_by=f"{call.actor.user} ({call.actor.via})",
            )
        )
    return admin.JobId(id=job["id"])


@routes.query("/trash", "operator")
async def list_trash(call: Call, request: TrashSearch) -> Trash:
    """List the 500 most recently deleted files and trees of a volume.

    A deleted directory stands for everything below it, which the search also covers.
    """
    require_primary(call)
    keep_s = (await call.command(admin.TrashKeep())).keep_s
    top = path_of(request.volume).rstrip("/")
    text = request.search.removeprefix(top)
    async with call.cluster.files() as files:
        trash = await read_latest(files, await _root_of(files, request.volume), ROWS_MAX + 1, text)
    search = text.casefold()
    matches = [
        Deleted(
            path=top + tree[0].path,
            type=_type(tree[0].mode),
            entries=len(tree),
            size=sum(entry.size for entry in tree if not entry.is_directory),
            removed_ms=tree[0].removed_ns // 1_000_000,
            partial=tree[0].path == trash.cut,
        )
        for tree in map(trash.tree, trash.tops.values())
        if any(search in entry.path.casefold() for entry in tree)
    ]
    newest = heapq.nlargest(ROWS_MAX, matches, key=lambda deleted: deleted.removed_ms)
    truncated = len(matches) > ROWS_MAX or not trash.complete
    return Trash(keep_s=keep_s, entries=newest, truncated=truncated)


@routes.action("/trash/restore", "operator", lambda r: shell("undelete", path=r.path))
async def undelete(call: Call, request: DeletedPath) -> Restored:
    """Restore a deleted file or tree. Nothing is overwritten."""
    async with call.audited("undelete", request), call.cluster.files() as files:
        require_primary(call)
        names = _components(request.path)
        if not names or request.path != "/" + os.fsdecode(b"/".join(names)):
            raise NotFound(f"{request.path} is not in the trash; use a path from its listing")
        if await _walk(files, names) is not None:
            raise Refused(f"{request.path}: File exists; move it away, or run cfs undelete")
        volume, inside = _split(files, request.path)
        place = Place(ClientCalls(files, await _root_of(files, volume)), inside)
        outcome = await trio.to_thread.run_sync(
            partial(undelete_at, place, entries_max=ENTRIES_MAX)
        )
        outcome.check()
    return Restored(restored=outcome.restored, hidden=len(outcome.hidden))


@routes.action(
    "/trash/retention",
    "administrator",
    lambda r: shell("trash keep", duration(r.keep_s) if r.keep_s else "none"),
)
async def set_trash_retention(call: Call, request: Retention) -> admin.TrashRetention:
    """Set how long deleted files stay in the trash. Older ones are purged."""
    return await call.command(admin.TrashKeep(keep_s=request.keep_s))


def require_primary(call: Call | UserCall) -> None:
    """Raise Refused at a secondary site."""
    if primary := call.cluster.process.view.map.follows:
        raise Refused(f"this site is a read-only secondary; use the console of {primary}")


def _components(path: str) -> list[bytes]:
    names = [name for name in os.fsencode(path).split(b"/") if name]
    if {b".", b"..", _SNAPSHOTS} & set(names):
        raise Malformed(f"{path} contains ., .. or .snapshots; write the plain path")
    return names


async def _walk(files: Files, names: list[bytes]) -> Attr | None:
    attr = await files.getattr(ROOT_INO)
    try:
        for name in names:
            attr = await files.lookup(attr.ino, name)
    except FsError as error:
        if error.errno not in {errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG}:
            raise
        return None
    return attr


def _split(files: Files, path: str) -> tuple[str, str]:
    """Return the name of a path's volume, and the path within that volume."""
    return split_path(path) if files.client.router.has_volumes() else (DEFAULT_NAME, path)


async def _root_of(files: Files, volume: str) -> int:
    """Return the root of a volume. Raises NotFound."""
    attr = await _walk(files, _components(path_of(volume)))
    if attr is None or not (attr.volume or volume == DEFAULT_NAME):
        raise NotFound(f"there is no volume {volume!r}; see the list of volumes")
    return attr.ino


async def _in_snapshot(files: Files, snapshot: str, path: str) -> Attr:
    """Find a path in a snapshot as `cfs.cli.mounted.in_snapshot` does."""
    names, name = _components(path), os.fsencode(snapshot)
    volume, inside = _split(files, path)
    above, below = _components(path_of(volume)), _components(inside)
    if name not in {TRASH_NAME, b".", b"..", _SNAPSHOTS}:
        for depth in reversed(range(len(names) + 1)):
            if attr := await _walk(files, [*names[:depth], _SNAPSHOTS, name, *names[depth:]]):
                return attr
            if depth == len(above) and await _walk(files, [*above, _SNAPSHOTS, name]):
                break
    hidden = [*above, _SNAPSHOTS, TRASH_NAME, ROOT_PREFIX.encode() + name, *below]
    if attr := await _walk(files, hidden):
        trash = trash_ino(await _root_of(files, volume))
        top = await files.getxattr(trash, PATH_XATTR.encode() + name)
        if PurePath("/", stored_path(inside)).is_relative_to(top.decode()):
            return attr
    raise NotFound(f"the snapshot {snapshot} does not contain {path}; see the list of snapshots")


def _type(mode: int) -> FileType:
    return "directory" if stat.S_ISDIR(mode) else "file" if stat.S_ISREG(mode) else "other"


def _file(name: str, attr: Attr) -> File:
    return File(
        name=name,
        type=_type(attr.mode),
        size=attr.size,
        uid=attr.uid,
        modified_ms=attr.mtime_ns // 1_000_000,
    )
