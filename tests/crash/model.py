"""A model of a tree with hard links that decides which states may survive a crash.

The guarantees (ARCHITECTURE.md): after a client crash, a prefix of its namespace operations
survives, and so does a prefix of each file's data operations. A link added to a file, or removed
from a file that still exists, survives only with the data written to that file before. Synced
changes are in both prefixes. Each operation is atomic. If only servers crash, the client retries
and everything survives.
"""

from __future__ import annotations

import dataclasses
from typing import Any

NAMES = frozenset({"create", "link", "unlink", "rename", "symlink", "mkdir", "rmdir", "store"})
DATA = frozenset({"write", "append", "overwrite", "fallocate", "truncate"})


class Refused(Exception):
    """Raised when the reference file system model rejects an operation, changing nothing."""


@dataclasses.dataclass
class Node:
    """An inode of the reference file system model."""

    kind: str
    data: bytes = b""
    entries: dict[str, int] = dataclasses.field(default_factory=dict)


Seen = dict[str, tuple[str, str, int]]
"""A directory tree as a reader sees it: each path's type, first hard link and link count.

The empty path stands for the fixed root.
"""


class Tree:
    """A reference model of a file system that keeps all its past states, for crash tests."""

    def __init__(self) -> None:
        self.nodes: list[Node] = [Node("d")]
        self.shapes: list[dict[int, dict[str, int]]] = []
        """The entries of every directory: before the test sequence, and after each operation."""
        self.versions: dict[int, list[tuple[int, bytes]]] = {}
        """The successive contents of every modelled file, as (operations done, bytes) pairs."""
        self.touched: list[tuple[int, ...]] = []
        """The inodes that each operation of a crash test affects, with its target inode last."""
        self.kinds: list[str] = []

    # --- setup

    def new_directory(self) -> int:
        return self._new(Node("d"))

    def new_file(self, data: bytes) -> int:
        return self._new(Node("f", data))

    def _new(self, node: Node) -> int:
        self.nodes.append(node)
        return len(self.nodes) - 1

    def put(self, path: str, ino: int) -> None:
        parent, name = self._parent(path)
        self.nodes[parent].entries[name] = ino

    def find(self, path: str) -> int:
        """Return the inode of a path. Raises Refused."""
        ino = 0
        for name in path.split("/"):
            entries = self.nodes[ino].entries
            if name not in entries:
                raise Refused(path)
            ino = entries[name]
        return ino

    def _parent(self, path: str) -> tuple[int, str]:
        prefix, _, name = path.rpartition("/")
        parent = self.find(prefix) if prefix else 0
        if self.nodes[parent].kind != "d":
            raise Refused(path)
        return parent, name

    def begin(self) -> None:
        """Treat the file system model's state as durable, and start recording operations."""
        self.shapes = [self._shape()]
        self.versions = {
            n: [(0, node.data)] for n, node in enumerate(self.nodes) if node.kind == "f"
        }
        self.touched, self.kinds = [], []

    def _shape(self) -> dict[int, dict[str, int]]:
        return {n: dict(node.entries) for n, node in enumerate(self.nodes) if node.kind == "d"}

    # --- operations

    def apply(self, number: int, op: Any) -> None:
        """Apply an operation to the model. Raises Refused without changing anything."""
        touched = getattr(self, "_" + op.kind)(number, *op.args)
        self.touched.append(touched)
        self.kinds.append(op.kind)
        self.shapes.append(self._shape())
        for ino, node in enumerate(self.nodes):
            if node.kind == "f":
                versions = self.versions.setdefault(ino, [])
                if not versions or versions[-1][1] != node.data:
                    versions.append((len(self.kinds), node.data))

    def _add_entry(self, path: str, kind: str) -> tuple[int, ...]:
        parent, name = self._parent(path)
        if name in self.nodes[parent].entries:
            raise Refused(path)
        ino = self._new(Node(kind))
        self.nodes[parent].entries[name] = ino
        return parent, ino

    def _create(self, _number: int, path: str) -> tuple[int, ...]:
        return self._add_entry(path, "f")

    def _mkdir(self, _number: int, path: str) -> tuple[int, ...]:
        return self._add_entry(path, "d")

    def _symlink(self, _number: int, path: str) -> tuple[int, ...]:
        return self._add_entry(path, "l")

    def _file(self, path: str) -> Node:
        node = self.nodes[self.find(path)]
        if node.kind != "f":
            raise Refused(path)
        return node

    def _write(self, number: int, path: str, offset: int, length: int) -> tuple[int, ...]:
        from tests.crash.table import data_of  # noqa: PLC0415 - the table is built on the model

        node = self._file(path)
        data = node.data + bytes(max(0, offset - len(node.data)))
        node.data = data[:offset] + data_of(number, length) + data[offset + length :]
        return (self.find(path),)

    _overwrite = _write

    def _append(self, number: int, path: str, length: int) -> tuple[int, ...]:
        return self._write(number, path, len(self._file(path).data), length)

    def _fallocate(
        self, _number: int, path: str, mode: int, offset: int, length: int
    ) -> tuple[int, ...]:
        node = self._file(path)
        stop = offset + length
        if not mode & 1:
            node.data += bytes(max(0, stop - len(node.data)))
        if mode:
            stop = min(stop, len(node.data))
            zeroes = bytes(max(0, stop - offset))
            node.data = node.data[:offset] + zeroes + node.data[max(stop, offset) :]
        return (self.find(path),)

    def _truncate(self, _number: int, path: str, size: int) -> tuple[int, ...]:
        node = self._file(path)
        node.data = node.data[:size] + bytes(max(0, size - len(node.data)))
        return (self.find(path),)

    def _link(self, _number: int, path: str, new: str) -> tuple[int, ...]:
        ino = self.find(path)
        parent, name = self._parent(new)
        if self.nodes[ino].kind == "d" or name in self.nodes[parent].entries:
            raise Refused(new)
        self.nodes[parent].entries[name] = ino
        return parent, ino

    def _unlink(self, _number: int, path: str) -> tuple[int, ...]:
        ino = self.find(path)
        parent, name = self._parent(path)
        if self.nodes[ino].kind == "d":
            raise Refused(path)
        del self.nodes[parent].entries[name]
        return parent, ino

    def _rmdir(self, _number: int, path: str) -> tuple[int, ...]:
        ino = self.find(path)
        parent, name = self._parent(path)
        if self.nodes[ino].kind != "d" or self.nodes[ino].entries:
            raise Refused(path)
        del self.nodes[parent].entries[name]
        return parent, ino

    def _rename(self, _number: int, path: str, new: str) -> tuple[int, ...]:
        ino = self.find(path)
        parent, name = self._parent(path)
        to, new_name = self._parent(new)
        existing = self.nodes[to].entries.get(new_name)
        kind = self.nodes[ino].kind
        if existing == ino or (existing is not None and "d" in (kind, self.nodes[existing].kind)):
            raise Refused(new)
        del self.nodes[parent].entries[name]
        self.nodes[to].entries[new_name] = ino
        return (parent, to, ino) if existing is None else (parent, to, existing, ino)

    def _store(self, number: int, path: str, length: int) -> tuple[int, ...]:
        from tests.crash.table import data_of  # noqa: PLC0415 - the table is built on the model

        parent, name = self._parent(path)
        existing = self.nodes[parent].entries.get(name)
        if existing is not None and self.nodes[existing].kind == "d":
            raise Refused(path)
        ino = self.nodes[parent].entries[name] = self.new_file(data_of(number, length))
        return (parent, ino) if existing is None else (parent, existing, ino)

    def _fsync(self, _number: int, path: str) -> tuple[int, ...]:
        self._file(path)
        return (self.find(path),)

    _fdatasync = _fsync

    def _fsyncdir(self, _number: int, path: str) -> tuple[int, ...]:
        if self.nodes[self.find(path)].kind != "d":
            raise Refused(path)
        return (self.find(path),)

    _observe = _fsyncdir  # another client sees only durable changes

    def _sync(self, _number: int) -> tuple[int, ...]:
        return ()

    # --- checking

    def find_violation(
        self, seen: Seen, bytes_of: dict[str, bytes], *, acked: int, begun: int, settled: bool
    ) -> str | None:
        """Return why an observed state is not allowed after a crash, or None if it is.

        `acked` operations had returned and `begun` had started. `settled` means that all of them
        are durable.
        """
        low = begun if settled else self._synced_names(acked)
        reasons = []
        for count in range(low, begun + 1):
            why = self._fits(count, seen, bytes_of, acked=acked, begun=begun, settled=settled)
            if why is None:
                return None
            reasons.append(f"after {count}: {why}")
        return "; ".join(reasons)

    def _synced_names(self, acked: int) -> int:
        """Return how many leading operations have namespace changes that syncs made durable."""
        low = 0
        for number in range(acked):
            kind, inodes = self.kinds[number], self.touched[number]
            if kind == "sync":
                low = number
            elif kind == "store":
                low = number + 1
            elif kind in ("fsync", "fdatasync", "fsyncdir", "observe"):
                related = [
                    n
                    for n in range(number)
                    if self.kinds[n] in NAMES and inodes[0] in self.touched[n]
                ]
                low = max([low, *(n + 1 for n in related)])
        return low

    def _synced_data(self, ino: int, count: int, acked: int) -> int:
        """Return the operation count up to which a file's writes must survive a crash.

        Return how many operations' writes to a file must survive if `count` operations do.
        """
        low = 0
        for number in range(max(acked, count)):
            kind, inodes = self.kinds[number], self.touched[number]
            synced = number < acked and (
                kind == "sync" or (kind in ("fsync", "fdatasync") and inodes[0] == ino)
            )
            files = inodes[2:] if kind == "rename" else inodes[1:]
            named = (
                number < count and kind in ("link", "rename", "unlink", "store") and ino in files
            )
            if synced or named:
                low = number
        return low

    def _fits(
        self,
        count: int,
        seen: Seen,
        bytes_of: dict[str, bytes],
        *,
        acked: int,
        begun: int,
        settled: bool,
    ) -> str | None:
        paths = self.paths(count)
        wanted = self.seen(paths)
        if seen != wanted:
            missing = sorted(set(wanted.items()) - set(seen.items()))
            more = sorted(set(seen.items()) - set(wanted.items()))
            return f"lacks {missing}, has {more}"
        for path, ino in paths.items():
            if self.nodes[ino].kind != "f":
                continue
            low = begun if settled else self._synced_data(ino, count, acked)
            versions = self.versions[ino]
            first = max((n for n, (done, _) in enumerate(versions) if done <= low), default=0)
            allowed = [data for done, data in versions[first:] if done <= begun]
            if bytes_of[path] not in allowed:
                old = [done for done, data in versions if data == bytes_of[path]]
                sizes = [len(data) for data in allowed]
                return (
                    f"{path} has {len(bytes_of[path])} bytes (the state after {old}), "
                    f"allowed are states of {sizes} bytes"
                )
        return None

    def paths(self, count: int) -> dict[str, int]:
        """Map each path to its inode in the file system model after `count` operations."""
        return _paths(self.shapes[count])

    def seen(self, paths: dict[str, int]) -> Seen:
        """Return the kind, first link and link count that a reader sees for each path."""
        first: dict[int, str] = {}
        links: dict[int, int] = {}
        for path, ino in sorted(paths.items()):
            first.setdefault(ino, path)
            links[ino] = links.get(ino, 0) + 1
        return {
            path: (
                self.nodes[ino].kind,
                first[ino],
                links[ino] if self.nodes[ino].kind == "f" else 0,
            )
            for path, ino in paths.items()
        }


def _paths(shape: dict[int, dict[str, int]], ino: int = 0, prefix: str = "") -> dict[str, int]:
    paths = {}
    for name, child in shape[ino].items():
        path = f"{prefix}/{name}" if prefix else name
        paths[path] = child
        if child in shape:
            paths |= _paths(shape, child, path)
    return paths
