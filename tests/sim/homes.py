"""In-memory node directories: the real `NodeDirectory` on top of a dict of files.

As on a real disk, every file is replaced atomically and is durable immediately.
"""

from __future__ import annotations

import functools
from typing import Any

import msgspec

from cfs.core import levels
from cfs.fs.membership import directory
from cfs.fs.membership.directory import Membership, NodeDirectory


class MemoryPath:
    """An in-memory substitute for `pathlib.Path`, for a simulated node's state files.

    It has the methods that `NodeDirectory` uses, backed by a dict of files.
    """

    def __init__(self, files: dict[str, bytes], name: str) -> None:
        self._files = files
        self.full = name

    def __truediv__(self, name: str) -> MemoryPath:
        return MemoryPath(self._files, f"{self.full}/{name}")

    def __str__(self) -> str:
        return self.full

    def exists(self) -> bool:
        return self.full in self._files

    def read_bytes(self) -> bytes:
        try:
            return self._files[self.full]
        except KeyError:
            raise FileNotFoundError(self.full) from None

    def remove(self) -> None:
        self._files.pop(self.full, None)

    def put(self, data: bytes) -> None:
        self._files[self.full] = data


class SimIdentity:
    """A stub TLS identity for simulated nodes, whose certificate never needs renewal."""

    @staticmethod
    def needs_renewal(_now_s: float) -> bool:
        return False


class SimHome(NodeDirectory):
    """An in-memory substitute for the directory that holds a node's identity and state.

    It is stored in `files`. Each simulated software version has its own copy of this class.
    """

    def __init__(self, files: dict[str, bytes], name: str) -> None:
        super().__init__(MemoryPath(files, name))  # type: ignore[arg-type]

    def enrol(self, member: Membership, first_map: Any, *, master_key: bytes, **extra: Any) -> None:
        """Write the identity, cluster map and key files that a node gets when it joins."""
        self.identity_path.__truediv__("member").put(  # type: ignore[attr-defined]
            bytes([levels.OLDEST]) + msgspec.msgpack.encode(member)
        )
        self.save_map(first_map)
        self.write_master_key(master_key)
        if "genesis" in extra:
            self.write_genesis(extra["genesis"])

    def identity(self) -> Any:
        return SimIdentity()


def install() -> None:
    """Patch the code that writes a node's state files to accept in-memory paths.

    The file helpers of `NodeDirectory` then take a `MemoryPath`.
    """
    for name, in_memory in (
        ("write_whole", lambda path, data, **_: path.put(data)),
        ("remove_file", MemoryPath.remove),
        ("make_directory", lambda _path: None),
    ):
        real = getattr(directory, name)
        either = functools.singledispatch(real)
        either.register(MemoryPath, in_memory)
        setattr(directory, name, either)


install()
