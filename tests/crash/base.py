"""The base cluster of the crash tests: booted once, with a client waiting for a case.

It has three metadata nodes, three storage nodes, two shards and the initial tree. Each layout has
two top-level directories, chosen so that *near* has both in one shard and *far* has them in
different shards. The client has created and removed files in the near directories, so they are
delegated to it.
"""

from __future__ import annotations

import dataclasses
import itertools
import os
import stat
from collections import Counter
from typing import Any

import trio

from cfs.core import levels
from cfs.core.api.meta import Create, Store
from cfs.core.ids import Ino, shard_of
from cfs.core.root import commands
from cfs.fs.client.files import Files
from tests.crash import points
from tests.crash.observer import Observer
from tests.crash.table import BAR, EARLY_BYTES, FOO, Op, data_of
from tests.sim.cluster import Cluster, Shape
from tests.sim.trace import Trace

ROOT = 1
QUIET_S = 3.0
GRACE_S = 5.0
"""A dead client keeps its leases this long. The default would only add idle time to simulate."""
SHAPE = Shape(metas=3, storages=3, clients=1, shards=2, groups=4)
CLIENT, READER = "client1", "reader"


class BaseCluster:
    """The simulated cluster that each crash test forks, with its test directories and client."""

    level = levels.newest()
    """The feature level of the cluster."""

    def __init__(self, clock: Any) -> None:
        self.clock = clock
        self.trace = Trace(clock)
        shape = dataclasses.replace(SHAPE, level=self.level)
        self.cluster = Cluster(seed="crash", shape=shape, clock=clock, trace=self.trace)
        self.layouts: dict[str, dict[str, bytes]] = {}
        self.given = trio.Event()
        self.prepared = trio.Event()
        self.go = trio.Event()
        self.finished = trio.Event()
        self.layout = ""
        self.before: tuple[Op, ...] = ()
        self.ops: tuple[Op, ...] = ()
        self.begun = 0
        self.acked = 0
        self.files: Files
        self.observer = Observer()
        self.sent: Counter[str] = Counter()
        """Bytes sent over the simulated network, by machine name."""
        network = self.cluster.network
        original = network.sent

        def sent(pipe: Any, piece: bytes) -> None:
            self.sent[pipe.source] += len(piece)
            original(pipe, piece)

        network.sent = sent  # type: ignore[method-assign]

    async def boot(self, nursery: trio.Nursery) -> None:
        """Create a crash test's simulated cluster, initial files and client; wait until idle."""
        await self.cluster.make(nursery)
        if self.level >= levels.STALLS:
            await self.cluster.operate(commands.Set(name="lock_grace_s", value=GRACE_S))
        await self.cluster.client(self.cluster.new_client("operator"), self._prepare)
        machine = self.cluster.new_client(CLIENT)
        waiting = trio.Event()

        async def work(files: Files, _life: Any) -> None:
            self.files = files
            await self._warm(files)
            waiting.set()
            await self._work(files)

        nursery.start_soon(self.cluster.client, machine, work)
        await waiting.wait()
        await self.quiet()
        assert not machine.failures, machine.failures

    @staticmethod
    async def quiet() -> None:
        """Wait until the simulated cluster has stopped making disk writes durable.

        It must make none durable for `QUIET_S`.
        """
        with trio.fail_after(120):
            before = -1
            while before != points.count:
                before = points.count
                await trio.sleep(QUIET_S)

    async def _prepare(self, files: Files, _life: Any) -> None:
        homes: dict[int, list[bytes]] = {0: [], 1: []}
        for number in itertools.count():
            name = b"t%d" % number
            shard = shard_of(Ino((await files.mkdir(ROOT, name, 0o755)).ino))
            homes[shard].append(name)
            if len(homes[0]) > 2 and homes[1]:
                break
        self.layouts = {
            "near": {"A": homes[0][0], "B": homes[0][1]},
            "far": {"A": homes[0][2], "B": homes[1][0]},
        }
        for layout in self.layouts.values():
            await files.write_file(b"/%s/foo" % layout["A"], FOO)
            await files.write_file(b"/%s/bar" % layout["A"], BAR)
            foo = await files.walk(b"/%s/foo" % layout["A"])
            await files.link(foo.ino, (await files.walk(b"/" + layout["B"])).ino, b"hard")
        await files.sync()
        await files.close()

    async def _warm(self, files: Files) -> None:
        for side in ("A", "B"):
            path = b"/%s/warm" % self.layouts["near"][side]
            for _ in range(3):
                await files.write_file(path, b"warm")
                parent = await files.walk(path.rpartition(b"/")[0])
                await files.unlink(parent.ino, b"warm")
        foo = await files.walk(b"/%s/foo" % self.layouts["near"]["A"])
        await files.setattr(foo.ino, size=foo.size)  # this lease is suspended when a case begins
        await files.sync()

    async def _work(self, files: Files) -> None:
        await self.given.wait()
        if any(op.kind == "observe" for op in self.ops):
            await self.observer.start(self.cluster, ROOT)
        for number, op in enumerate(self.before):
            await self.operate(files, number, op)
        await files.sync()
        self.prepared.set()
        await self.go.wait()
        for number, op in enumerate(self.ops):
            self.begun = number + 1
            self.trace.line(f"client begins {op}")
            await self.operate(files, number, op)
            self.acked = number + 1
            self.trace.line(f"client has done {op}")
        self.finished.set()
        await trio.sleep_forever()

    # --- operations

    def path(self, path: str) -> bytes:
        side, slash, rest = path.partition("/")
        return b"/" + self.layouts[self.layout].get(side, side.encode()) + (slash + rest).encode()

    async def _parent(self, files: Files, path: str) -> tuple[int, bytes]:
        prefix, _, name = self.path(path).rpartition(b"/")
        return (await files.walk(prefix or b"/")).ino, name

    async def operate(self, files: Files, number: int, op: Op) -> None:
        """Run one file operation of a crash test, using paths and handles as a program would."""
        args: Any = op.args
        match op.kind:
            case "create":
                fh, _ = await files.create_file(
                    *await self._parent(files, args[0]), 0o644, os.O_WRONLY | os.O_EXCL
                )
                await files.release(fh)
            case "mkdir":
                await files.mkdir(*await self._parent(files, args[0]), 0o755)
            case "symlink":
                await files.symlink(*await self._parent(files, args[0]), b"x")
            case "unlink" | "rmdir":
                await getattr(files, op.kind)(*await self._parent(files, args[0]))
            case "link":
                attr = await files.walk(self.path(args[0]))
                await files.link(attr.ino, *await self._parent(files, args[1]))
            case "rename":
                old = await self._parent(files, args[0])
                await files.rename(*old, *await self._parent(files, args[1]))
            case "store":
                parent, name = await self._parent(files, args[0])
                ino = await files.whole_files.new_number(parent)
                store = Store(parent=parent, name=name, ino=ino, mode=0o644, uid=0, gid=0)
                await _store(files, store, data_of(number, args[1]))
            case "truncate":
                attr = await files.walk(self.path(args[0]))
                await files.setattr(attr.ino, size=args[1])
            case "sync":
                await files.sync()
            case "observe":
                await self.observer.observe((await files.walk(self.path(args[0]))).ino)
            case "fsyncdir":
                handle = await files.opendir((await files.walk(self.path(args[0]))).ino)
                await files.fsyncdir(handle)
                await files.releasedir(handle)
            case _:
                await self._on_open_file(files, number, op)

    async def _on_open_file(self, files: Files, number: int, op: Op) -> None:
        args: Any = op.args
        flags = os.O_RDWR | (os.O_APPEND if op.kind == "append" else 0)
        fh = await files.open((await files.walk(self.path(args[0]))).ino, flags)
        try:
            match op.kind:
                case "write" | "overwrite":
                    await files.write(fh, args[1], data_of(number, args[2]))
                case "append":
                    await files.write(fh, 0, data_of(number, args[1]))
                case "fallocate":
                    await files.fallocate(fh, *args[1:])
                case "fsync" | "fdatasync":
                    await files.fsync(fh, datasync=op.kind == "fdatasync")
                case _:
                    raise AssertionError(op)
            await files.flush(fh)
        finally:
            await files.release(fh)

    # --- inspection

    async def read_tree(
        self, files: Files
    ) -> tuple[dict[str, tuple[str, str, int]], dict[str, bytes]]:
        """Read the directory entries and file contents of a crash test's tree.

        See `tests.crash.model`.
        """
        names: dict[str, tuple[str, int, int]] = {}
        data: dict[str, bytes] = {}
        top = {name: side for side, name in self.layouts[self.layout].items()}
        pending = [("", b"/")]
        while pending:
            prefix, directory = pending.pop()
            for entry in await files.list_directory(directory):
                name = entry.name
                if name in (b".", b"..") or (not prefix and name not in top):
                    continue
                path = f"{prefix}/{name.decode()}" if prefix else top[name]
                full_path = directory.rstrip(b"/") + b"/" + name
                attr = await files.lookup((await files.walk(directory)).ino, name)
                kind = {stat.S_IFDIR: "d", stat.S_IFLNK: "l"}.get(stat.S_IFMT(attr.mode), "f")
                names[path] = kind, attr.ino, attr.nlink if kind == "f" else 0
                if kind == "d":
                    pending.append((path, full_path))
                elif kind == "f":
                    data[path] = await files.read_file(full_path)
                    if len(data[path]) != attr.size:
                        raise AssertionError(f"{path}: size {attr.size}, {len(data[path])} bytes")
                elif await files.readlink(attr.ino) != b"x":
                    raise AssertionError(f"symlink {path} has the wrong target")
        first: dict[int, str] = {}
        for path, (_, ino, _) in sorted(names.items()):
            first.setdefault(ino, path)
        return {p: (kind, first[ino], links) for p, (kind, ino, links) in names.items()}, data


async def _store(files: Files, op: Store, data: bytes) -> None:
    """Store a whole file. The longest is uploaded ahead of its operation, as a large object is."""
    whole, new = files.whole_files, Create(parent=op.parent, name=op.name, mode=0, uid=0, gid=0)
    upload = await whole.begin(len(data), new) if len(data) >= EARLY_BYTES else None
    if upload is not None:
        async with whole.uploading(upload):
            upload.data[:] = data
            await whole.received(upload, len(data))
    await whole.store(op, upload or data)
