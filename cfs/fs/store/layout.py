"""The directory layout of a storage disk, and opening its LMDB index.

Decides the layout under a `--dir`: identity and volumes in the directory itself, the index in
`index/`. The index may be deleted while the node is stopped: it is rebuilt.
"""

from __future__ import annotations

import errno
import shutil
from collections.abc import Callable
from pathlib import Path

import lmdb
import msgspec

from cfs.core.errors import CfsError
from cfs.core.kv import Store
from cfs.fs.disk.media import mount_point
from cfs.fs.disk.port import Directory
from cfs.fs.disk.real import RealDirectory
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.store.index import FragmentIndex

OpenStore = Callable[[bool], Store]
"""A function that opens a disk's fragment index database, emptying it first if passed True."""


class DiskHandle(msgspec.Struct, frozen=True, kw_only=True):
    """A disk's locked directory, its display name, and a function to open its index."""

    name: str
    directory: Directory
    open_store: OpenStore


class DiskPath(msgspec.Struct, frozen=True, kw_only=True):
    """A configured disk location, with a display `name` and an absolute `path`."""

    name: str
    path: str
    open: Callable[[bool], DiskHandle]
    """A function that locks the disk's directory, creating it first if passed True.

    Raises Refused, OSError.
    """
    mount_point: Callable[[], str] = str
    """A function that returns where the path's file system is mounted, or "". Raises OSError."""


def path_of(path: Path) -> DiskPath:
    """Describe a storage disk's location by its directory, without accessing it."""
    return DiskPath(
        name=str(path),
        path=str(path.absolute()),
        open=lambda make: lock_disk(path, make=make),
        mount_point=lambda: mount_point(path),
    )


def lock_disk(path: Path, *, make: bool = True) -> DiskHandle:
    """Lock a disk directory, creating it if `make` is set. Raises Refused, OSError."""
    index = path / "index"

    def open_store(fresh: bool) -> Store:  # noqa: FBT001 - the port has one argument
        if fresh:
            shutil.rmtree(index, ignore_errors=True)
        return LmdbStore(index)

    directory = RealDirectory(path, make=make)
    return DiskHandle(name=str(path), directory=directory, open_store=open_store)


def open_index(open_store: OpenStore, *, fresh: bool = False) -> FragmentIndex:
    """Open a disk's fragment index. Raises Corrupt, IndexDamaged, lmdb.Error, OSError."""
    store = open_store(fresh)
    try:
        return FragmentIndex(store)
    except BaseException:
        store.close()
        raise


def open_empty_index(open_store: OpenStore) -> FragmentIndex:
    """Replace a disk's fragment index with an empty one. Raises OSError."""
    try:
        return open_index(open_store, fresh=True)
    except (CfsError, lmdb.Error) as error:
        raise OSError(errno.EIO, f"its index cannot be created: {error}") from error
