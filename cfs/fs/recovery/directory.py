"""A backup store in a local directory."""

from __future__ import annotations

from pathlib import Path

from cfs.core.errors import NotFound, Unavailable
from cfs.fs.disk.whole import make_directory, write_whole
from cfs.fs.recovery.port import check_size


class Directory:
    """A backup store (`port.Objects`) whose objects are files that only the owner can read."""

    def __init__(self, path: Path) -> None:
        self.location = str(path)
        self.proxy = ""
        self._path = path

    def put(self, name: str, data: bytes) -> None:
        """Store a backup object as a file, atomically and durably."""
        path = self._path / name
        try:
            make_directory(path.parent)
            write_whole(path, data, mode=0o600)
        except OSError as error:
            raise Unavailable(f"{path} cannot be written: {error.strerror}") from error

    def get(self, name: str) -> bytes:
        """Return the contents of a backup object's file."""
        path = self._path / name
        try:
            check_size(str(path), path.stat().st_size)
            return path.read_bytes()
        except FileNotFoundError as error:
            raise NotFound(f"{path} does not exist") from error
        except OSError as error:
            raise Unavailable(f"{path} cannot be read: {error.strerror}") from error

    def has(self, name: str) -> bool:
        """Return whether a backup object exists in the directory."""
        return (self._path / name).exists()

    def names(self, folder: str) -> list[str]:
        """Return the sorted names of the backup objects in a folder."""
        paths = (self._path / folder).glob("*")
        return sorted(f"{folder}/{path.name}" for path in paths if path.suffix != ".new")
