"""The client workload: namespace operations across shards, file I/O, replacements and locks.

Every client uses `Files` in its own process, and each operation and its result go into the history.
The objects are `tree` (the namespace), `file N` (the contents of a file that is never renamed) and
`swap N` (a path whose file is replaced by rename). Locks are checked through the intervals in which
they were certainly held.
"""

from __future__ import annotations

import contextlib
import errno
import os
import random
import stat
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any

import trio

from cfs.core.errors import CfsError, FsError, Unavailable
from cfs.core.ids import shard_of
from cfs.core.meta.spreading import SPREAD_XATTR
from cfs.fs.client.files import Files
from cfs.fs.meta.transactions.plan import home_of_directory
from tests.sim.clients import draw_limits
from tests.sim.explanations import Explanations
from tests.sim.guards import Guards
from tests.sim.history import History, Op
from tests.sim.races import Races

NAMES = (b"a", b"b", b"c", b"d")
ROOT = 1
AFTER_S = 1.0
"""Minimum time that clients keep working after an upgrade."""
LATE_S = 8.0
"""Extra seconds that a simulated client may take to finish its assigned operations."""
NEW_FEATURE_SHARE = 0.4
"""Fraction of workload operations that use newly added features after a simulated upgrade."""
READS_PER_SECOND = 6.0
"""Reads per second of each read-only process in the simulated workload."""
HELD_S = 6.0
"""The longest that the simulated workload holds a file lock: over the session timeout."""
END = (1 << 63) - 1
EXPECTED = frozenset(
    {
        errno.ENOENT,
        errno.EEXIST,
        errno.ENOTDIR,
        errno.EISDIR,
        errno.ENOTEMPTY,
        errno.EINVAL,
        errno.EPERM,
    }
)
TREE_OPS = {
    "create": 6,
    "mkdir": 3,
    "symlink": 1,
    "unlink": 4,
    "rmdir": 2,
    "rename": 6,
    "link": 2,
    "lookup": 7,
    "list": 3,
    "syncdir": 1,
}
ON_PRESENT = frozenset({"unlink", "rename", "rmdir", "lookup"})
SPOOL, SPOOL_STEPS = b"spool", 6
SPOOL_OPS = {"create": 6, "mkdir": 2, "unlink": 2, "rmdir": 1, "rename": 4, "link": 1}
FILE_OPS = {"write": 5, "append": 2, "truncate": 1, "read": 6, "sync": 2}
BUSY_BYTES = 200_000
BURST_TICK_S, BURST_PAUSE_S = 0.25, 0.01
"""The interval at which bursts begin, and the longest pause within one."""


class Unobserved(Unavailable):
    """Raised when the test workload gives up trying to read a file or directory atomically."""


class Plan:
    """The mix of operations in a simulated workload, chosen at random from the run's seed."""

    def __init__(self, rng: random.Random) -> None:
        self.tree = rng.choice((0, 2, 4))
        self.file = rng.choice((1, 3, 5))
        self.swap = rng.choice((0, 1, 2))
        self.lock = rng.choice((0, 0, 1))
        if not (self.tree or self.lock):
            self.tree = 2
        self.files = rng.choice((2, 3, 5))
        self.bases = rng.choice((1, 2, 3))
        self.spread = rng.choice((0, 0, 1, 2))
        """How many top-level test directories spread their subdirectories over all shards."""
        self.names = rng.choice((2, 3, 4))
        self.workers = rng.choice((1, 1, 2, 3))
        """Number of concurrent workload processes on each simulated client."""
        self.rate = 30.0
        """Operations per second that each simulated client issues, in bursts."""
        self.large = rng.choice((0.0, 0.1, 0.3))
        """Fraction of the simulated workload's writes that are large: tens to hundreds of KiB."""
        self.same = rng.choice((0.0, 0.2, 0.6))
        """Fraction of large test writes that repeat other clients' data, for deduplication."""
        self.pool = [rng.randbytes(size) for size in (70_000, 90_000, 150_000)]
        self.readers = 0
        """Number of read-only processes on each client; they exercise its caches."""
        self.grace_s = 0.0
        """The simulated delay before data garbage collection; safety must not depend on it."""
        self.holds = 0.0
        """Fraction of the simulated workload's file locks that are held for several seconds."""
        self.busy = 1
        """Relative frequency of database-style commits among the simulated file operations.

        `FILE_OPS` has the weights of the others.
        """
        self.logs = 0
        """Relative frequency of repeated small fsyncs in the simulated workload."""
        self.turns = 0
        """Relative frequency of bursts on one shared object, in which clients take turns."""
        self.idle_s = 0.0
        """If nonzero, leases count as idle this soon."""
        self.guards: tuple[str, ...] = ()
        """The kinds of lock under which every client updates a counter; see `guards`."""
        self.lock_grace_s: float | None = None
        """The cluster setting, in runs with guards. A short one makes stalls cost locks."""
        self.handoffs = False
        """Whether the first client also publishes files for the others; see `handoffs`."""
        self.racers = 0
        """Number of processes per simulated client that use files while others unlink them.

        See `races`.
        """
        self.clones = 0.2
        """Fraction of the workload's atomic file replacements whose new file is a clone."""
        self.kernel_s = self.start_s = 0.0
        self.limits: dict[str, Any] = {}
        """The clients' `Machine.kernel_s`, `start_s` and `client_limits`."""

    def burden_clients(self, rng: random.Random) -> None:
        """Randomly give the clients a slow kernel, late tasks and tiny limits; see `clients`."""
        self.kernel_s = rng.choice((0.0, 0.002, 0.03, 0.3))
        self.start_s = rng.choice((0.0, 0.0, 0.005))
        self.limits = draw_limits(rng)

    def widen(self, rng: random.Random) -> None:
        """Randomly add read-only processes and long-held locks to the simulated workload."""
        self.readers = rng.choice((0, 0, 0, 2))
        self.holds = rng.choice((0.0, 0.0, 0.1, 0.3))


class World:
    """The state shared by all clients of a simulation."""

    def __init__(self, history: History, plan: Plan, shards: int) -> None:
        self.history = history
        self.explanations = Explanations(history.trace)
        self.races = Races(self.explanations)
        self.guards = Guards(self.explanations, history.trace)
        self.plan = plan
        self.bases: list[int] = []
        self.base_names = [name_in(n % shards, shards, b"base%d" % n) for n in range(plan.bases)]
        self.files: list[int] = []
        self.file_dir = 0
        self.swap_dir = 0
        self.lock_files: list[int] = []
        self.present: dict[tuple[int, bytes], None] = {}
        """Directory entries recently seen to exist, which the workload targets to cause races."""
        self.stop_at = 0.0
        self.left: Counter[str] = Counter()
        """Number of workload operations that each simulated client still has to run."""
        self.leaving: set[str] = set()
        """The simulated clients that were asked to sync and exit, so that they can be restarted."""
        self.stays = False
        """Whether simulated clients must keep running, deferring some work past an upgrade."""
        self.kept = 0
        self.journaled: tuple[str, int] | None = None
        """The client and metadata shard of the latest fsync that was made durable by journaling."""
        self.notes: dict[tuple[int, bytes], bytes] = {}
        """Acknowledged writes of a record type added by a simulated upgrade, by shard and name."""
        self.held: list[tuple[int, str, float, float]] = []
        """Intervals in which a client certainly held a file lock: (file, client, start, end)."""

    def should_continue(self, client: str) -> bool:
        """Return whether a simulated client has time or operations left in its workload."""
        if client in self.leaving:
            return False
        now = self.history.clock.now
        return (
            self.stays
            or now < self.stop_at
            or (self.left[client] > 0 and now < self.stop_at + LATE_S)
        )

    @contextlib.contextmanager
    def staying(self) -> Iterator[None]:
        """Keep simulated clients running in a `with` block, deferring a third of their work."""
        self.stays, self.kept = True, max(self.left.values(), default=0) // 3
        try:
            yield
        finally:
            self.stays = False
            self.stop_at = max(self.stop_at, self.history.clock.now + AFTER_S)

    def track_entries(self, op: Op) -> None:
        """Update the test workload's list of known directory entries after an operation."""
        if op.object != "tree" or op.result is None or op.kind in {"lookup", "list"}:
            return
        args = op.args[1:] if op.kind == "link" else op.args
        if op.result[0] == "ok":
            self.present.pop(args[:2], None)
            if op.kind not in {"unlink", "rmdir"}:
                self.present[args[-2:]] = None
        elif op.result[1] == errno.ENOENT:
            self.present.pop(args[:2], None)

    async def prepare(self, files: Files) -> None:
        """Create and sync the directories and files with which the simulated workload starts."""
        for n, name in enumerate(self.base_names):
            attr = await files.mkdir(ROOT, name, 0o755)
            self.bases.append(attr.ino)
            if n < self.plan.spread:
                await files.setxattr(attr.ino, SPREAD_XATTR, b"1")
        holder = await files.mkdir(ROOT, b"files", 0o755)
        self.file_dir = holder.ino
        for n in range(self.plan.files):
            attr = await files.mknod(holder.ino, b"f%d" % n, stat.S_IFREG | 0o644)
            self.files.append(attr.ino)
        for n in range(2):
            attr = await files.mknod(holder.ino, b"lock%d" % n, stat.S_IFREG | 0o644)
            self.lock_files.append(attr.ino)
        self.swap_dir = (await files.mkdir(ROOT, b"swap", 0o755)).ino
        for n in range(2):
            fh, _ = await files.create_file(self.swap_dir, b"s%d" % n, 0o644, os.O_WRONLY)
            await files.release(fh)
        await self.races.prepare(files, 2 if self.plan.racers else 0)
        if self.plan.guards:
            await self.guards.prepare(files, self.plan.guards)
        await files.sync()


def name_in(shard: int, shards: int, stem: bytes) -> bytes:
    """Return a name for a top-level directory that is placed in `shard`."""
    names = (b"%s.%d" % (stem, n) for n in range(1000))
    return next(n for n in names if home_of_directory(ROOT, n, shards) == shard)


class Worker:
    """A workload process on a client; `number` distinguishes concurrent workers."""

    def __init__(
        self, world: World, files: Files, name: str, rng: random.Random, number: int = 0
    ) -> None:
        self.world = world
        self.history = world.history
        self.files = files
        self.name = name
        self.client = name.partition(".")[0]
        self.rng = rng
        self.directories: list[int] = []
        """Inodes of the directories that this simulated process created or looked up."""
        self.file_inos: list[int] = []
        """Inodes of the files that this simulated process created or looked up."""
        self._spool = 0
        self.count = number << 32
        self.number = number
        files.client.on_expired.append(lambda _shard: self.history.lost(self.name))
        revoked = files.client.revoked

        def note_revocation(*args: Any) -> None:
            self.history.lost(self.name, revoked=True)
            self.history.trace.counts["returns after a revocation"] += not number
            revoked(*args)

        files.client.revoked = note_revocation

    @property
    def now(self) -> float:
        """The true simulation time, without any machine's clock drift."""
        now: float = self.history.clock.now
        return now

    async def run(self) -> None:
        """Run random file system operations until the simulated workload ends."""
        world, plan = self.world, self.world.plan
        kinds = ["tree", "file", "swap", "lock", "burst", "spool"]
        weights = [plan.tree, plan.file, plan.swap, plan.lock, plan.turns, plan.logs / 10]
        while world.should_continue(self.client):
            if world.stays and world.left[self.client] <= world.kept:
                await trio.sleep(0.1)
                continue
            kind = self.rng.choices(kinds, weights)[0]
            if self.supports_new_features and self.rng.random() < NEW_FEATURE_SHARE:
                kind = "new_feature"
            await getattr(self, kind)()
            world.left[self.client] -= 1
            pause = self.rng.random() < 0.3 and self.now < world.stop_at
            await trio.sleep(self.rng.expovariate(0.3 * plan.rate) if pause else 0)

    async def burst(self) -> None:
        """Use one directory, file or lock many times in quick succession.

        All clients begin at the same ticks, and choose the same object.
        """
        world, plan = self.world, self.world.plan
        await trio.sleep(BURST_TICK_S - self.now % BURST_TICK_S)
        common = random.Random(round(self.now / BURST_TICK_S) // 2)
        (kind,) = common.choices(("tree", "file", "lock"), (plan.tree, plan.file, plan.lock))
        number = common.randrange(2)
        inos = {"tree": world.bases[:1] * 2, "file": world.files, "lock": world.lock_files}
        ino = inos[kind][number]
        try:
            fh = 0 if kind == "tree" else await self.files.open(ino, os.O_RDWR)
        except CfsError:
            return
        for _ in range(self.rng.randrange(6, 24)):
            if kind == "tree":
                await self.tree(ino)
            elif kind == "lock":
                await self._hold_lock(ino, fh, flock=number == 1, pause_s=BURST_PAUSE_S)
            elif self.rng.random() < 0.7:
                await self._write(ino, f"file {number}", "append")
            else:
                await self.perform(f"file {number}", "read", (), lambda: self._read(ino))
            shared = getattr(self.files.client.turns.shared.get(ino), "turn_s", 0)
            self.history.trace.counts[f"{kind} used while a recall waits"] += bool(shared)
            world.left[self.client] -= 1
            await trio.sleep(BURST_PAUSE_S * self.rng.random())
        if fh:
            await self.files.release(fh)

    async def watch(self, number: int) -> None:
        """Keep reading one file and looking up one name, to expose stale client caches.

        The reader touches nothing else, so its client can serve it from the cache for as long as
        the leases allow.
        """
        world, rng = self.world, self.rng
        number %= len(world.files)
        ino = world.files[number]
        parent, name = rng.choice(world.bases), self._name()
        while self.now < world.stop_at:
            if not world.plan.tree or rng.random() < 0.6:
                await self.perform(f"file {number}", "read", (), lambda: self._read(ino))
            else:
                await self._lookup(parent, name)
            await trio.sleep(rng.expovariate(READS_PER_SECOND))

    async def finish(self) -> None:
        """Sync a simulated client's writes, and record them as durable or as possibly lost."""
        history = self.history
        keys = [key for key in history._open if key[0] == self.name]
        marked = [op for key in keys for op in history.unsynced(*key)]
        try:
            await self.files.sync()
        except CfsError as error:
            self._may_have_lost(error)
        else:
            history.synced(self.name, marked)

    def _may_have_lost(self, error: CfsError, object_: str | None = None) -> None:
        """Handle a failed sync: on EIO, mark the client's unsynced writes as possibly lost.

        After any other error the data is still pending.
        """
        assert error.errno != errno.EDQUOT, "an accepted write must not fail its quota later"
        self.world.explanations.check_error(error, "sync")
        if error.errno == errno.EIO:
            self.history.lost(self.name, object_)

    async def perform(self, object_: str, kind: str, args: tuple[Any, ...], call: Any) -> Op:
        """Run one file system operation and record its result for the linearizability check."""
        op = self.history.begin(self.name, object_, kind, *args)
        try:
            value = await call()
        except FsError as error:
            self.world.explanations.check_error(error, f"{object_} {kind}")
            if error.errno == errno.EDQUOT and op.changes:
                self.history.refused(op)
                return op
            expected = error.errno in EXPECTED
            self.history.end(op, ("error", error.errno) if expected else None)
            if error.errno == errno.EIO:
                self.history.lost(self.name, object_)
        except CfsError as error:
            if not isinstance(error, Unobserved):
                self.world.explanations.check_error(error, f"{object_} {kind}")
            self.history.end(op, None)
        else:
            self.history.end(op, ("ok", value))
        self.world.track_entries(op)
        return op

    # --- features of the next version

    @property
    def supports_new_features(self) -> bool:
        """Whether both client and cluster support the features that a simulated upgrade adds."""
        return hasattr(self.files, "set_label") and self.files.supports_new_features()

    async def new_feature(self) -> None:
        """Exercise a random dummy feature that a simulated upgrade adds: labels or notes."""
        number = self.rng.randrange(len(self.world.files))
        ino = self.world.files[number]
        kind = self.rng.choice(("label", "label", "look", "note"))
        if kind == "look":
            await self.read_label(number)
        elif kind == "label":
            self.count += 1
            label = self.rng.randrange(1, 1 << 32)

            async def set_label() -> None:
                await self.files.set_label(ino, label)

            await self.perform(f"label {number}", "replace", (b"%d" % label,), set_label)
        else:
            self.count += 1
            shard, name = shard_of(ino), b"%s.%d" % (self.name.encode(), self.count)
            text = self.rng.randbytes(20)
            with contextlib.suppress(CfsError):
                await self.files.note(shard, name, text)
                self.world.notes[shard, name] = text
                self.history.trace.counts["notes stored"] += 1

    async def read_label(self, number: int) -> None:
        async def read() -> bytes:
            label = (await self.files.getattr(self.world.files[number])).label
            return b"%d" % label if label else b""

        await self.perform(f"label {number}", "read", (), read)

    # --- namespace operations

    def _parent(self) -> int:
        bases = self.world.bases
        if self.directories and self.rng.random() < 0.3:
            return self.rng.choice(self.directories[-4:])
        return self.rng.choice(bases)

    def _target(self, parent: int) -> int:
        """Choose a rename's target directory, preferring one that may be in another shard."""
        others = [base for base in self.world.bases if base != parent]
        return self.rng.choice(others) if others and self.rng.random() < 0.6 else self._parent()

    def _name(self) -> bytes:
        return NAMES[self.rng.randrange(self.world.plan.names)]

    async def tree(self, only: int = 0, weights: dict[str, int] = TREE_OPS) -> None:
        kind = self.rng.choices(list(weights), list(weights.values()))[0]
        parent, name, files = only or self._parent(), self._name(), self.files
        # The model may not know other inodes yet.
        visited = {only} if only else {*self.world.bases, *self.directories}
        present = [
            entry
            for entry in list(self.world.present)[-8:]
            if entry[0] in visited and entry[1] != SPOOL
        ]
        if kind in ON_PRESENT and present and self.rng.random() < 0.6:
            parent, name = self.rng.choice(present)
        match kind:
            case "create":
                await self._create(
                    kind, parent, name, lambda: files.mknod(parent, name, stat.S_IFREG | 0o644)
                )
            case "mkdir":
                op = await self._create(
                    kind, parent, name, lambda: files.mkdir(parent, name, 0o755)
                )
                if op.result is not None and op.result[0] == "ok":
                    self.directories.append(op.result[1])
            case "symlink":
                await self._create(kind, parent, name, lambda: files.symlink(parent, name, b"x"))
            case "unlink" | "rmdir":
                remove = getattr(files, kind)
                await self.perform("tree", kind, (parent, name), lambda: remove(parent, name))
            case "rename":
                stays = only and self.rng.random() < 0.7
                to, new = parent if stays else self._target(parent), self._name()
                await self.perform(
                    "tree",
                    kind,
                    (parent, name, to, new),
                    lambda: files.rename(parent, name, to, new),
                )
            case "link":
                await self._link(parent, name)
            case "lookup":
                await self._lookup(parent, name)
            case "list":
                await self.perform("tree", "list", (parent,), lambda: self._listed(parent))
            case "syncdir":
                await self._sync_directory(parent)

    async def spool(self) -> None:
        """Sync a directory after each of several changes.

        A new directory is delegated at once. Spools nest, so that each listing stays short.
        """
        parent = self._spool or self.rng.choice(self.world.bases)
        for _ in range(SPOOL_STEPS):
            mkdir = partial(self.files.mkdir, parent, SPOOL, 0o755)
            op = await self._create("mkdir", parent, SPOOL, mkdir)
            parent = self._spool = await self._next_spool(parent)
            if not parent:
                return
            if op.result is not None and op.result[0] == "ok":
                break
        for _ in range(self.rng.randrange(3, 10)):
            await self.tree(parent, SPOOL_OPS)
            await self._sync_directory(parent)
            self.world.left[self.client] -= 1

    async def read_spools(self, parent: int) -> None:
        """Look up every name in the spools below a directory."""
        while parent := await self._next_spool(parent):
            for name in NAMES[: self.world.plan.names]:
                await self._lookup(parent, name)

    async def _next_spool(self, parent: int) -> int:
        count = len(self.directories)
        await self._lookup(parent, SPOOL)
        return self.directories[-1] if len(self.directories) > count else 0

    async def _create(self, kind: str, parent: int, name: bytes, call: Any) -> Op:
        async def create() -> int:
            return (await call()).ino

        op = await self.perform("tree", kind, (parent, name), create)
        if kind == "create" and op.result is not None and op.result[0] == "ok":
            self.file_inos.append(op.result[1])
        return op

    async def _link(self, parent: int, name: bytes) -> None:
        if self.file_inos:
            ino = self.rng.choice(self.file_inos[-4:])

            async def linked() -> None:
                await self.files.link(ino, parent, name)

            await self.perform("tree", "link", (ino, parent, name), linked)

    async def _lookup(self, parent: int, name: bytes) -> None:
        async def lookup() -> tuple[str, int, int]:
            attr = await self.files.lookup(parent, name)
            kind = "d" if stat.S_ISDIR(attr.mode) else "l" if stat.S_ISLNK(attr.mode) else "f"
            if kind == "d":
                self.directories.append(attr.ino)
            elif kind == "f":
                self.file_inos.append(attr.ino)
            return kind, attr.ino, attr.nlink

        await self.perform("tree", "lookup", (parent, name), lookup)

    async def _listed(self, ino: int, *, is_fixed: bool = False) -> tuple[tuple[bytes, str], ...]:
        """List a directory atomically. Raises Unobserved if it always takes several requests."""
        for _ in range(5):
            entries, pieces = await self._pages(ino)
            if pieces <= 1 or is_fixed:
                break
        else:
            raise Unobserved("listed in pieces")
        kinds = {stat.S_IFDIR: "d", stat.S_IFLNK: "l", stat.S_IFREG: "f"}
        return tuple(sorted((e.name, kinds[e.kind]) for e in entries))

    async def _pages(self, ino: int) -> tuple[list[Any], int]:
        files = self.files
        handle = await files.opendir(ino)
        entries: list[Any] = []
        pieces = 0
        try:
            while page := await files.readdir(handle, entries[-1].cookie if entries else 0):
                entries.extend(page)
                pieces += 1
        finally:
            await files.releasedir(handle)
        return entries, pieces

    async def _sync_directory(self, parent: int) -> None:
        marked = self.history.unsynced(self.name, "tree")
        own = [op for op in marked if parent in op.args]
        last = max((op.invoke for op in own), default=0.0)
        covered = own + [op for op in marked if op.ret <= last]
        try:
            handle = await self.files.opendir(parent)
        except CfsError:
            return
        try:
            await self.files.fsyncdir(handle)
        except CfsError as error:
            self._may_have_lost(error, "tree")
        else:
            if covered:
                self.history.synced(self.name, covered)
            inode = self.files.client.inodes.get(parent)
            if inode is not None and getattr(inode.pending, "is_durable", False):
                self.history.trace.counts["fsync by a queue journal"] += 1
                self.world.journaled = self.client, inode.shard
        finally:
            await self.files.releasedir(handle)

    # --- file contents

    def _bytes(self) -> bytes:
        self.count += 1
        size = self.rng.choice((1, 60, 700, 5000, 20_000))
        if self.rng.random() < self.world.plan.large:
            if self.rng.random() < self.world.plan.same:
                return self.rng.choice(self.world.plan.pool)
            size = self.rng.choice((70_000, 150_000, 300_000))
        if self.rng.random() < 0.3:
            return (b"%s.%d " % (self.name.encode(), self.count) * (size // 8 + 1))[:size]
        return self.rng.randbytes(size)

    async def file(self) -> None:
        number = self.rng.randrange(len(self.world.files))
        ino, object_ = self.world.files[number], f"file {number}"
        weights = {**FILE_OPS, "busy": self.world.plan.busy, "log": self.world.plan.logs}
        kind = self.rng.choices(list(weights), list(weights.values()))[0]
        if kind == "read":
            await self.perform(object_, "read", (), lambda: self._read(ino))
        elif kind == "truncate":
            size = self.rng.choice((0, 0, 100, 6000))

            async def truncate() -> None:
                await self.files.setattr(ino, size=size)

            await self.perform(object_, "truncate", (size,), truncate)
        elif kind == "busy":
            await self._commit_as_databases(ino, object_)
        elif kind == "log":
            for _ in range(self.rng.randrange(2, 9)):
                kind = self.rng.choice(("append", "append", "write"))
                await self._write(ino, object_, kind, synced=0.9)
                self.world.left[self.client] -= 1
        else:
            await self._write(ino, object_, kind)

    async def _write(self, ino: int, object_: str, kind: str, synced: float = 0.3) -> None:
        files = self.files
        flags = os.O_WRONLY | (os.O_APPEND if kind == "append" else 0)
        try:
            fh = await files.open(ino, flags)
        except CfsError:
            return
        try:
            if kind != "sync":
                data = self._bytes()
                offset = 0 if self.rng.random() < 0.5 else self.rng.choice((10, 4096, 9000))
                args = (data,) if kind == "append" else (offset, data)

                async def written() -> None:
                    assert await files.write(fh, offset, data) == len(data)

                await self.perform(object_, kind, args, written)
            if kind == "sync" or self.rng.random() < synced:
                await self._sync_file(fh, object_)
        finally:
            with trio.CancelScope(shield=False):
                await files.release(fh)

    async def _commit_as_databases(self, ino: int, object_: str) -> None:
        """Emulate a database commit: overwrite a fixed range of a file and append a record.

        The record keeps the segment alive.
        """
        files, data, record = self.files, self.rng.randbytes(BUSY_BYTES), self._bytes()[:900]
        try:
            fh = await files.open(ino, os.O_WRONLY)
            end = await files.open(ino, os.O_WRONLY | os.O_APPEND)
        except CfsError:
            return
        try:
            await self.perform(object_, "write", (0, data), lambda: self._written(fh, data))
            await self.perform(object_, "append", (record,), lambda: self._written(end, record))
            await self._sync_file(fh, object_)
        finally:
            await files.release(fh)
            await files.release(end)

    async def _written(self, fh: int, data: bytes) -> None:
        assert await self.files.write(fh, 0, data) == len(data)

    async def _sync_file(self, fh: int, object_: str) -> bool:
        marked = self.history.unsynced(self.name, object_)
        try:
            await self.files.fsync(fh)
        except CfsError as error:
            self._may_have_lost(error, object_)
            return False
        self.history.synced(self.name, marked)
        self.history.trace.counts["fsync acknowledged"] += 1
        if self.files.handle(fh).file.journal is not None:
            self.history.trace.counts["fsync by a journal"] += 1
            self.world.journaled = self.client, self.files.handle(fh).file.inode.shard
        return True

    async def _read(self, ino: int) -> bytes:
        fh = await self.files.open(ino, os.O_RDONLY)
        try:
            return await self.files.read(fh, 0, 1 << 26)
        finally:
            await self.files.release(fh)

    # --- replacing by rename

    async def swap(self) -> None:
        number = self.rng.randrange(2)
        name, object_ = b"s%d" % number, f"swap {number}"
        if self.rng.random() < 0.5:
            await self.perform(object_, "read", (), lambda: self._read_name(name))
            return
        data = self._bytes()
        self.count += 1
        temporary = b"%s.%d" % (self.name.encode(), self.count)
        sync = self.rng.random() < 0.4
        clone = self.rng.random() < self.world.plan.clones
        synced: list[int] = []

        async def replaced() -> None:
            files, new = self.files, temporary
            fh, _ = await files.create_file(self.world.swap_dir, temporary, 0o644, os.O_RDWR)
            try:
                await files.write(fh, 0, data)
                if clone:
                    fh, new = await self._cloned(fh, temporary, len(data))
                await files.rename(self.world.swap_dir, new, self.world.swap_dir, name)
                if sync:
                    await files.fsync(fh)
                    synced.append(fh)
            finally:
                await files.release(fh)

        op = await self.perform(object_, "replace", (data,), replaced)
        if synced and op.result is not None:
            before = self.history.unsynced(self.name, object_)
            self.history.synced(self.name, [op, *(o for o in before if o.ret <= op.invoke)])

    async def _cloned(self, source: int, name: bytes, length: int) -> tuple[int, bytes]:
        """Clone an open file, then overwrite and unlink the original.

        Return the clone's handle and name.
        """
        files, parent = self.files, self.world.swap_dir
        target, _ = await files.create_file(parent, name + b"c", 0o644, os.O_RDWR)
        done = 0
        try:
            while done < length:
                done += await files.copy_file_range(source, done, target, done, length - done)
            await files.write(source, 0, bytes(length // 2))
            await files.unlink(parent, name)
        except BaseException:
            await files.release(target)
            raise
        await files.release(source)
        self.history.trace.counts["files cloned"] += 1
        return target, name + b"c"

    async def _read_name(self, name: bytes) -> bytes:
        for _ in range(50):
            attr = await self.files.lookup(self.world.swap_dir, name)
            try:
                return await self._read(attr.ino)
            except FsError as error:
                if error.errno != errno.ENOENT:
                    raise
        raise Unobserved("replaced too often to be read")

    # --- locks

    async def lock(self) -> None:
        """Lock a file once, or open it and lock it so often that the client may do so locally."""
        number = self.rng.randrange(len(self.world.lock_files))
        ino, flock = self.world.lock_files[number], number == 1
        if self.rng.random() < 0.6:
            await self._hold_lock(ino, None, flock=flock)
            return
        try:
            fh = await self.files.open(ino, os.O_RDWR)
        except CfsError:
            return
        for _ in range(self.rng.randrange(2, 8)):
            await self._hold_lock(ino, fh, flock=flock)
        await self.files.release(fh)

    async def _hold_lock(
        self, ino: int, fh: int | None, *, flock: bool, pause_s: float = 0.02
    ) -> None:
        """Hold an exclusive lock and record the interval when it was certainly held.

        That includes a stall, if the client still claims the lock once its session is renewed.
        """
        files, rng = self.files, self.rng
        owner = self.count = self.count + 1
        shard = files.client.inodes[ino].shard
        counts = self.history.trace.counts
        try:
            with trio.move_on_after(3) as scope:
                wait = rng.random() < 0.7
                await files.setlk(ino, owner, 0, END, 1, owner, wait=wait, flock=flock, fh=fh)
        except CfsError:
            counts["lock refused"] += 1
            return
        if scope.cancelled_caught:
            return
        counts["lock taken"] += 1
        counts["lock taken locally"] += files.client.locks.is_local(ino)
        began = until = self.now
        is_confirmed = False  # a stall may have begun after the grant, before the call returned
        long = self.world.plan.holds and rng.random() < self.world.plan.holds
        over = began + (HELD_S * rng.random() if long else 0.0)
        for iteration in range(1000 if long else rng.randrange(1, 6)):
            stalled = not files.client.session.trusted(shard)
            with contextlib.suppress(CfsError):
                await files.client.session.ensure(shard, files.client.deadline())
            record = files.client.locks.of(ino).get((flock, owner))
            if not files.client.session.trusted(shard) or record is None or not record.ranges:
                break
            counts["lock held through a stall"] += stalled
            until, is_confirmed = self.now, True
            if iteration and long and (until > over or until > self.world.stop_at):
                break
            await trio.sleep(pause_s * rng.random())
        counts["lock held for seconds"] += until - began > 1
        if is_confirmed:
            self.world.held.append((ino, f"{self.name}/{self.number}", began, until))
        try:
            await files.setlk(ino, owner, 0, END, 2, owner, wait=False, flock=flock)
        except CfsError:
            counts["unlock failed"] += 1
