"""A local directory as the storage of a backup repository.

All folders are created with the repository, so a write to a directory that is no longer mounted
fails. Only the folders restrict access: the files are encrypted, and those that root adds must stay
readable for the user that runs scheduled backups. Since that user could redirect root, symbolic
links in place of folders or files are refused, and so are other users' links in the repository's
own path.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from cfs.core.errors import Corrupt, NotFound, Refused, Unavailable
from cfs.fs.backup.store import BACKUPS, OWNER, PACKS, PROGRESS, TREES, WithoutTimeouts
from cfs.fs.bucket.port import Listed, Verify
from cfs.fs.disk.whole import sync_directory, write_whole

OBJECT_BYTES_MAX = 1 << 28
"""The most bytes read from one file, far more than a backup writes."""
LINKS_MAX = 40
FOLDERS = (
    *(BACKUPS, PROGRESS, TREES, PACKS),
    *(f"{folder}/{byte:02x}" for folder in (TREES, PACKS) for byte in range(256)),
)


class LocalObjects(WithoutTimeouts):
    """Implements `store.Objects` with one file per object."""

    def __init__(self, path: Path, location: str = "") -> None:
        self.location = location or str(path)
        self._path = path.absolute()

    def put(self, name: str, data: bytes) -> None:
        """Write a file atomically and durably."""
        with self._accessing(name) as path:
            write_whole(path, data, mode=0o644)

    def create(self, name: str, data: bytes) -> bytes:
        """Write a file unless it exists; return the contents that it has now."""
        if name == OWNER:
            self._create_folders()
        with self._accessing(name) as path:
            if not path.exists():
                temporary = path.with_name(f"{path.name}.{os.urandom(8).hex()}")
                write_whole(temporary, data, mode=0o644)
                try:
                    path.hardlink_to(temporary)
                except FileExistsError:
                    pass
                except OSError:  # the file system has no hard links
                    temporary.rename(path)
                temporary.unlink(missing_ok=True)
                sync_directory(path.parent)
        return self.get(name)

    def get(self, name: str, verify: Verify | None = None) -> bytes:
        """Read a file. Raises NotFound, Corrupt."""
        return self.get_range(name, 0, min(self.size(name) or 0, OBJECT_BYTES_MAX), verify)

    def get_range(self, name: str, offset: int, length: int, verify: Verify | None = None) -> bytes:
        """Read part of a file. Raises NotFound, Corrupt."""
        with self._accessing(name) as path, self._open_regular(name, path) as file:
            file.seek(offset)
            data = file.read(length)
        if len(data) != length or (verify is not None and not verify(data)):
            raise Corrupt(f"{self._path / name} does not match its checksum")
        return data

    def size(self, name: str) -> int | None:
        """Return a file's size in bytes, or None if it does not exist."""
        with suppress(NotFound), self._accessing(name) as path:
            return path.stat().st_size
        return None

    def list_all(self, folder: str) -> Iterator[Listed]:
        """Yield the files below a folder in order of name."""
        with suppress(NotFound), self._accessing(folder) as path:
            for entry in sorted(os.scandir(path), key=lambda entry: entry.name):
                name = f"{folder}/{entry.name}"
                if entry.is_dir(follow_symlinks=False):
                    yield from self.list_all(name)
                    continue
                with suppress(FileNotFoundError):
                    status = entry.stat()
                    yield Listed(name, status.st_size, status.st_mtime)

    def delete(self, names: Sequence[str]) -> None:
        """Delete files. A manifest is gone durably, so that it cannot outlive its data."""
        for name in names:
            with self._accessing(name) as path:
                path.unlink(missing_ok=True)
                if name.startswith((BACKUPS, PROGRESS)):
                    sync_directory(path.parent)

    def _create_folders(self) -> None:
        """Create the missing folders; a copy of a repository may lack the empty ones."""
        with _translating(self._path), ExitStack() as stack:
            open_directory(self._path, stack, create=True)
            missing = [name for name in FOLDERS if not (self._path / name).is_dir()]
            for name in missing:
                with self._accessing(name) as path:
                    path.mkdir(mode=0o700, exist_ok=True)
            for parent in {(self._path / name).parent for name in missing}:
                sync_directory(parent)

    def _open_regular(self, name: str, path: Path) -> BinaryIO:
        """Check the type first: opening a FIFO blocks, and opening a device can have effects."""
        descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW)
        try:
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                raise Corrupt(f"{self._path / name} is not a regular file")
            return Path(f"/proc/self/fd/{descriptor}").open("rb")
        finally:
            os.close(descriptor)

    @contextmanager
    def _accessing(self, name: str) -> Iterator[Path]:
        """Yield a path to an object that leads through no symbolic link in the repository."""
        *folders, last = name.split("/")
        flags = os.O_PATH | os.O_DIRECTORY
        with _translating(self._path / name), ExitStack() as stack:
            descriptor = open_directory(self._path, stack)
            for folder in folders:
                descriptor = os.open(folder, flags | os.O_NOFOLLOW, dir_fd=descriptor)
                stack.callback(os.close, descriptor)
            yield Path(f"/proc/self/fd/{descriptor}/{last}")


def open_directory(path: Path, stack: ExitStack, *, create: bool = False) -> int:
    """Open a path name by name, following only the symbolic links of root and of this user."""
    names, parent, links = list(reversed(path.absolute().parts)), None, 0
    while names:
        name = names.pop()
        if create and not os.access(name, os.F_OK, dir_fd=parent, follow_symlinks=False):
            with suppress(FileExistsError):
                os.mkdir(name, 0o777 if names else 0o700, dir_fd=parent)
            sync_directory(Path(f"/proc/self/fd/{parent}"))
        try:  # only O_DIRECTORY triggers an automount
            descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_DIRECTORY, dir_fd=parent)
        except NotADirectoryError:
            descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
        stack.callback(os.close, descriptor)
        status = os.fstat(descriptor)
        if not stat.S_ISLNK(status.st_mode):
            parent = descriptor
            continue
        links += 1
        if status.st_uid not in {0, os.geteuid()} or links > LINKS_MAX:
            raise Refused(
                f"{path} leads through the symbolic link {name}, which belongs to another user or "
                "forms a loop; name the directory itself"
            )
        names += reversed(Path(os.readlink("", dir_fd=descriptor)).parts)
    assert parent is not None
    return parent


@contextmanager
def _translating(path: Path) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as error:
        raise NotFound(f"{path} does not exist") from error
    except (PermissionError, NotADirectoryError, FileExistsError) as error:
        raise Refused(f"{path}: {error.strerror}; check the directory and its owner") from error
    except OSError as error:
        raise Unavailable(f"{path}: {error.strerror}") from error
