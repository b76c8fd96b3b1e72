"""The directory layout of a storage disk, and opening its index.

Decides the layout under a `--dir`: identity and log files in the directory itself, the index in
`index/` (`index_files`). The index may be deleted while the node is stopped: it is rebuilt.

The directory may hold other files too. CFS never changes them, and knows its own by their names.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import lmdb
import msgspec

from cfs.core.errors import CfsError
from cfs.core.kv import MemoryStore, Store
from cfs.fs.disk.media import mount_point
from cfs.fs.disk.port import Directory
from cfs.fs.disk.real import RealDirectory
from cfs.fs.store import identity
from cfs.fs.store.index import FragmentIndex
from cfs.fs.store.index_files import IndexFiles

INDEX = "index"
OWN_FILES = re.compile(
    r"[0-9]{8,}\.volume|cfs-(disk|disk\.copy|history)\.json|cfs-probe|\.cfs-tmp-.+"
)
"""The names of the files that a node creates directly in a disk's directory."""

OpenStore = Callable[[bool], Store]
"""A function that opens a disk's fragment index database, emptying it first if passed True."""
OpenDedupe = Callable[[bytes, bool], Store]
"""The same for its dedupe entries; the first argument is the disk's id."""


def in_memory(_disk_id: bytes, _fresh: bool) -> Store:  # noqa: FBT001 - the port
    """Return a store for the dedupe entries of a disk that has no place for them."""
    return MemoryStore()


class DiskHandle(msgspec.Struct, frozen=True, kw_only=True):
    """A disk's locked directory, its display name, and functions to open its index."""

    name: str
    directory: Directory
    open_store: OpenStore
    open_dedupe: OpenDedupe = in_memory
    files: IndexFiles | None = None
    """The files behind these stores, unless the disk is simulated."""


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


def path_of(path: Path, index_dir: Path | None = None) -> DiskPath:
    """Describe a storage disk's location by its directory, without accessing it."""
    return DiskPath(
        name=str(path),
        path=str(path.absolute()),
        open=lambda make: lock_disk(path, make=make, index_dir=index_dir),
        mount_point=lambda: mount_point(path),
    )


def lock_disk(path: Path, *, make: bool = True, index_dir: Path | None = None) -> DiskHandle:
    """Lock a disk directory, creating it if `make` is set. Raises Refused, OSError."""
    files = IndexFiles(path / INDEX, index_dir)
    return DiskHandle(
        name=str(path),
        directory=RealDirectory(path, make=make),
        open_store=files.open_fragments,
        open_dedupe=files.open_dedupe,
        files=files,
    )


def check_new(path: Path) -> None:
    """Raise Refused or OSError unless a directory is a disk already, or can become one."""
    with closing(RealDirectory(path, make=False)) as directory:
        if identity.read_identity(directory, str(path)) is None:
            IndexFiles(path / INDEX).require_unused()
            identity.probe_punching(directory, str(path))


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
