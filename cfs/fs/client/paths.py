"""Path-based convenience operations for Python callers, without permission checks.

Paths are `str` or `bytes`, relative to the root directory. Up to 40 symbolic links are followed, as
in path_resolution(7).
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress

from cfs.core.api.meta import Attr
from cfs.core.api.volumes import DIRECTORY
from cfs.core.errors import FsError, suppress_errno
from cfs.core.ids import ALL_VOLUMES
from cfs.fs.client.contents import Contents
from cfs.fs.client.directories import Directories
from cfs.fs.client.listing import Listed
from cfs.fs.client.names import LOOKUP_ATTEMPTS_MAX, Names
from cfs.fs.client.reader import Reader

LINKS_MAX = 40
_PIECE = 1 << 20


class Paths:
    """The client's operations that take paths instead of inode numbers."""

    def __init__(
        self, names: Names, directories: Directories, contents: Contents, reader: Reader
    ) -> None:
        self._names = names
        self._directories = directories
        self._contents = contents
        self._reader = reader

    async def walk(self, path: str | bytes, *, follow: bool = True) -> Attr:
        """Resolve a path and return its attributes. Raises ENOENT, ENOTDIR, ELOOP."""
        parent, name = await self._resolve(os.fsencode(path), 0)
        return await self._step(parent, name, follow=follow, links=0)

    async def read_file(self, path: str | bytes) -> bytes:
        """Return the entire content of a file."""
        fh = await self._open(path)
        try:
            pieces = []
            offset = 0
            while piece := await self._reader.read(fh, offset, _PIECE):
                pieces.append(piece)
                offset += len(piece)
            return b"".join(pieces)
        finally:
            await self._contents.release(fh)

    async def _open(self, path: str | bytes) -> int:
        """Open a file for reading, even if a rename replaces it after its lookup."""
        for _ in range(LOOKUP_ATTEMPTS_MAX):
            attr = await self.walk(path)
            with suppress_errno(errno.ENOENT):
                return await self._contents.open(attr.ino, os.O_RDONLY)
        raise FsError(errno.ESTALE, f"{os.fsdecode(path)} keeps being replaced; try again")

    async def write_file(
        self, path: str | bytes, data: bytes, *, mode: int = 0o644, sync: bool = False
    ) -> Attr:
        """Create or overwrite a file; with `sync`, the data is durable on return."""
        parent, name = await self._resolve(os.fsencode(path), 0)
        fh, attr = await self._contents.create_file(parent, name, mode, os.O_WRONLY | os.O_TRUNC)
        try:
            for offset in range(0, len(data), _PIECE):
                await self._contents.write(fh, offset, data[offset : offset + _PIECE])
            if sync:
                await self._contents.fsync(fh)
            await self._contents.flush(fh)
        finally:
            await self._contents.release(fh)
        return await self._names.getattr(attr.ino)

    async def make_directories(self, path: str | bytes, mode: int = 0o755) -> Attr:
        """Create a directory and any missing parents."""
        attr = await self._names.getattr(self._names.client.root)
        for name in _names(os.fsencode(path)):
            try:
                attr = await self._step(attr.ino, name, follow=True, links=0)
            except FsError as error:
                if error.errno != errno.ENOENT:
                    raise
                attr = await self._make_or_find(attr.ino, name, mode)
        return attr

    async def list_directory(self, path: str | bytes) -> list[Listed]:
        """Return all entries of a directory."""
        attr = await self.walk(path)
        return [entry async for page in self._directories.pages(attr.ino) for entry in page]

    async def path_of(self, ino: int) -> bytes:
        """Return the path of a directory. Raises ENOENT if it is removed or moved meanwhile."""
        names: list[bytes] = []
        while ino != self._names.client.root:
            attr = await self._names.getattr(ino)
            if attr.volume == ALL_VOLUMES:  # no listing shows it
                names.append(DIRECTORY)
                break
            pages = self._directories.pages(attr.parent, plain=True)
            matches = [entry.name async for page in pages for entry in page if entry.ino == ino]
            if not attr.nlink or not matches:
                raise FsError(errno.ENOENT)
            names.append(matches[0])
            ino = attr.parent
        return b"/" + b"/".join(reversed(names))

    async def _resolve(self, path: bytes, links: int, start: int = 0) -> tuple[int, bytes]:
        """Return the parent directory and last component of a path."""
        names = _names(path)
        parent = start if start and not path.startswith(b"/") else self._names.client.root
        if not names:
            return parent, b"."
        for name in names[:-1]:
            attr = await self._step(parent, name, follow=True, links=links)
            if not stat.S_ISDIR(attr.mode):
                raise FsError(errno.ENOTDIR)
            parent = attr.ino
        return parent, names[-1]

    async def _make_or_find(self, parent: int, name: bytes, mode: int) -> Attr:
        """Create a directory, or return the entry that a concurrent caller has just created."""
        try:
            return await self._names.mkdir(parent, name, mode)
        except FsError as error:
            if error.errno == errno.EEXIST:
                with suppress(FsError):  # a dangling symbolic link
                    return await self._step(parent, name, follow=True, links=0)
            raise

    async def _step(self, parent: int, name: bytes, *, follow: bool, links: int) -> Attr:
        attr = await (
            self._names.getattr(parent) if name == b"." else self._names.lookup(parent, name)
        )
        if not follow or not stat.S_ISLNK(attr.mode):
            return attr
        if links >= LINKS_MAX:
            raise FsError(errno.ELOOP)
        into, last = await self._resolve(attr.target, links + 1, parent)
        return await self._step(into, last, follow=True, links=links + 1)


def _names(path: bytes) -> list[bytes]:
    return [name for name in path.split(b"/") if name and name != b"."]
