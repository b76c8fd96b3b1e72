"""A simulated machine with one cluster process: its storage, interfaces, starts and crashes.

A process is the production wiring (`cfs.fs.node.meta_node`, `storage_node`, `client_node`) over
`SimPorts`. It can be killed (the kernel survives: no writes are lost and peers see the connection
close), lose power (unsynced writes are lost and peers get no signal), be frozen, and restart. The
remaining tasks of a dead process have no effect: their disk calls fail and their connections drop
all data.
"""

from __future__ import annotations

import errno
import random
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import trio
from msgspec import structs

from cfs.core.api.volumes import DEFAULT_SCOPE
from cfs.core.errors import CfsError
from cfs.fs.meta.log.log_owner import NOTE_NAME
from cfs.fs.node.configuration import ClientSection, Configuration, MetaSection, StorageSection
from cfs.fs.store.disk_list import FILE_NAME as DISKS
from cfs.fs.store.disk_list import DiskList
from tests.sim.buckets import SimBuckets
from tests.sim.clocks import Monotonic, SimWall
from tests.sim.disks import Pairs, ProcessDirectory, SimDisk, SimStore
from tests.sim.engine import CURRENT, INCARNATION, thaw
from tests.sim.journal_store import SimLinks
from tests.sim.network import SimTransport
from tests.sim.versions import THIS, Version

NODE_DISK_EXITS = ("LogFailed", "NoSpace", "Unavailable: no disk could be opened", "OSError")
"""Errors with which a node may exit during disk faults, rather than return wrong results."""
DISK_FAULT_EXITS = (*NODE_DISK_EXITS, "DeadlineExceeded", "SessionExpired")
"""Errors with which a client's process may end during faults."""
RESTART_S = 0.5
"""Delay between a simulated process's exit and its restart."""
ENGINE_OFF_EVERY = 3
"""One in this many starts of a metadata node is without the twin of the native engine."""


class Incarnation:
    """One lifetime of a simulated process, from start to exit."""

    def __init__(self, number: int, version: Version) -> None:
        self.number = number
        self.version = version
        """The CFS release that this simulated process runs."""
        self.alive = True
        self.scope = trio.CancelScope()
        self.ended = trio.Event()
        self.node: Any = None

    def process(self, machine: Machine, name: str) -> Any:
        """Instantiate a node class from the CFS release that this simulated process runs.

        `name` is `module.Class`, relative to `cfs.fs.node`.
        """
        module, _, role = name.partition(".")
        node_class = getattr(self.version.module(f"cfs.fs.node.{module}"), role)
        return node_class(Path(machine.name), ports=SimPorts(machine, self))


class SimEntropy:
    """One machine's seeded source of random bytes."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def random_bytes(self, count: int) -> bytes:
        return self._rng.randbytes(count)


class SimThreads:
    """A simulated thread pool: each call waits in virtual time, then runs inline."""

    def __init__(self, machine: Machine, life: Incarnation) -> None:
        self._machine = machine
        self._life = life
        self.busy = 0

    async def run(self, function: Callable[..., Any], *args: Any) -> Any:
        await trio.lowlevel.checkpoint_if_cancelled()
        machine = self._machine
        self.busy += 1
        try:
            clock = machine.network.clock
            await clock.pause(machine.takes(function))
            while machine.stalled and self._life.alive and machine.uses_disk(function):
                await clock.pause(0.05)
        finally:
            self.busy -= 1
        if not self._life.alive:
            raise OSError(errno.EIO, "the machine is off")
        return function(*args)


class MemoryNote:
    """An in-memory stand-in for a small, atomically replaced file."""

    def __init__(self, notes: dict[str, bytes], name: str) -> None:
        self._notes = notes
        self._name = name

    def read(self) -> bytes | None:
        return self._notes.get(self._name)

    def write(self, data: bytes) -> None:
        self._notes[self._name] = data


class SimPorts:
    """A simulated machine's disks, network, clock and threads; see `cfs.fs.node.ports.Ports`."""

    inline_log = True
    meta_reserve_bytes = 32 << 10
    """Disk space reserved on simulated metadata nodes; small, so disk-full faults exhaust it."""
    core_count = 4

    def __init__(self, machine: Machine, life: Incarnation) -> None:
        self._machine = machine
        self._life = life
        self.node_directory = machine.home
        self.configuration = machine.configuration
        self.clock = machine.wall
        self.entropy = machine.entropy
        self.threads = SimThreads(machine, life)
        has_engine = life.number % ENGINE_OFF_EVERY != 0
        self.journal_links = SimLinks(self.threads, machine.trace) if has_engine else None

    def network(self, counters: Any) -> SimTransport:
        del counters
        return SimTransport(self._machine.network, self._machine)

    async def watch_suspends(self, resumed: Any) -> None:
        """Do nothing: a simulated machine only freezes, and its clock goes on meanwhile."""

    def log_directory(self) -> Any:
        return ProcessDirectory(self._machine.disk, self._life)

    def state_store(self) -> SimStore:
        return SimStore(self._machine.pairs, self._life)

    def disks(self) -> list[Any]:
        machine, life = self._machine, self._life

        place = life.version.module("cfs.fs.store.layout").DiskHandle

        def handle(name: str, disk: SimDisk, pairs: Pairs) -> Any:
            def open_store(fresh: bool) -> SimStore:  # noqa: FBT001 - the port
                if fresh:
                    _remove_keys(pairs, dedupe=False)
                return SimStore(pairs, life)

            def open_dedupe(_disk_id: bytes, fresh: bool) -> SimStore:  # noqa: FBT001 - the port
                if fresh:
                    _remove_keys(pairs, dedupe=True)
                return SimStore(pairs, life)

            more = {"open_dedupe": open_dedupe} if "open_dedupe" in place.__struct_fields__ else {}
            directory = ProcessDirectory(disk, life)
            return place(name=name, directory=directory, open_store=open_store, **more)

        disks = {machine.name: (machine.disk, machine.pairs), **machine.more_disks}
        return [handle(name, *parts) for name, parts in disks.items()]

    def added_disks(self) -> list[Any]:
        return []

    def disk_threads(self) -> SimThreads:
        return SimThreads(self._machine, self._life)

    def buckets(self) -> SimBuckets:
        return SimBuckets(self._machine, self._life)

    def note(self, name: str) -> MemoryNote:
        return MemoryNote(self._machine.notes, name)

    def memory_bytes(self) -> int:
        return 1 << 26


def _remove_keys(pairs: Pairs, *, dedupe: bool) -> None:
    """Empty one of a disk's two stores, which share their pairs: no key of theirs starts alike."""
    for key in [key for key in pairs if (key[:1] in b"CGKN") == dedupe]:
        del pairs[key]
        pairs.corrupted.discard(key)


class Machine:
    """One simulated machine; `name` is also its host name."""

    def __init__(
        self,
        *,
        name: str,
        role: str,
        serial: int,
        seed: str,
        network: Any,
        trace: Any,
        capacity: int = 1 << 40,
        configuration: Configuration | None = None,
    ) -> None:
        self.name = name
        self.member_name = name
        """The name in the certificate. A copy of a machine has that of the original."""
        self.role = role
        self.serial = serial
        self.scope = DEFAULT_SCOPE
        self.network = network
        self.trace = trace
        self.rng = random.Random(f"{seed}/{name}")
        self.entropy = SimEntropy(random.Random(f"{seed}/{name}/entropy"))
        self.wall = SimWall(network.clock)
        self.monotonic = Monotonic()
        self.drift: float | None = None
        """Largest drift of the monotonic clock; None means that it shows simulator time."""
        self.version = THIS
        """The CFS release installed on this simulated machine, used at the next process start."""
        self.off = True
        self.capacity = capacity
        self.disk = SimDisk(name, capacity=capacity)
        self.pairs = Pairs()
        self.more_disks: dict[str, tuple[SimDisk, Pairs]] = {}
        """A storage node's further disks with their indexes, by path."""
        self.notes: dict[str, bytes] = {}
        self.files: dict[str, bytes] = {}
        """The in-memory contents of a simulated node's identity and state files, by path."""
        self.configuration = configuration or Configuration(
            meta=MetaSection(pack_after_s=4.0),
            storage=StorageSection(reserve_bytes=1 << 20),
            client=ClientSection(cache_bytes=256 << 10),
        )
        self.life: Incarnation | None = None
        self.lives = 0
        self.frozen = False
        self.stash: list[Any] = []
        self.stalled = False
        self.slow = 1.0
        self.start_s = 0.0
        """The longest delay before a new task takes its first step."""
        self.kernel_s = 0.0
        """The longest time that a client waits for its kernel; 0 means that it has none."""
        self.client_limits: dict[str, Any] = {}
        self.restart_s = RESTART_S
        self.failures: list[str] = []
        """The errors with which this simulated machine's processes exited."""
        self.corrupted = False
        """Whether fault injection corrupted this node's metadata, so it may refuse to run."""
        self.cloned = False
        """Whether a copy of this machine was started, so that it may be taken for the copy."""
        self.swapped = False
        """Whether the storage disk was swapped for an empty one without `replace-disk`."""

    # --- for `SimThreads`

    @staticmethod
    def uses_disk(function: Any) -> bool:
        module = getattr(function, "__module__", "") or ""
        return module.startswith(("cfs.fs.store", "cfs.fs.meta", "cfs.fs.kv", "cfs.fs.root"))

    def takes(self, function: Any) -> float:
        if self.uses_disk(function):
            return (0.0002 + 0.001 * self.rng.random()) * self.slow
        return 0.00002 + 0.0001 * self.rng.random()

    @property
    def home(self) -> Any:
        """A simulated node's state directory, opened by the CFS release on its machine."""
        return self.version.module("tests.sim.homes").SimHome(self.files, self.name)

    # --- process lifecycle

    @property
    def exit_explained(self) -> bool:
        """Whether an injected fault, such as a full disk, explains the node's last process exit."""
        disk_faulty = bool(self.disk.faults) or self.disk.capacity < self.capacity
        return (
            self.needs_rebuild
            or self.misses_disk
            or self.outdated
            or (self.cloned and self.excluded)
            or (disk_faulty and self.failures[-1].startswith(NODE_DISK_EXITS))
        )

    @property
    def needs_rebuild(self) -> bool:
        """Whether the node exited over corruption or a missing log, and needs a rebuild."""
        return self.corrupted and self.failures[-1].startswith(("Corrupt", "Refused"))

    @property
    def outdated(self) -> bool:
        """Whether the node exited because the cluster's feature level is too new for it."""
        return self.version is THIS and any(f.startswith("Newer") for f in self.failures[-1:])

    @property
    def excluded(self) -> bool:
        """Whether the node exited because it was removed, or is a copy of a running one."""
        return any(failure.startswith("Excluded") for failure in self.failures[-1:])

    @property
    def misses_disk(self) -> bool:
        """Whether a simulated storage node exited because its disk was replaced by an empty one."""
        return self.swapped and "cfs node replace-disk" in self.failures[-1]

    @property
    def node(self) -> Any:
        """The cluster node that runs on this simulated machine; None while it is down."""
        return self.life.node if self.life is not None and self.life.alive else None

    @property
    def up(self) -> bool:
        return self.life is not None and self.life.alive

    async def start(
        self, nursery: trio.Nursery, make: Callable[[Machine, Incarnation], Any]
    ) -> Incarnation:
        """Start an async function as the process of a simulated machine.

        `make(machine, life)` runs until it is cancelled.
        """
        assert not self.up, self.name
        self.lives += 1
        if self.off and self.drift is not None:
            self.monotonic.boot(self.network.clock.now, self.rng, self.drift)
            self.wall.rate = self.monotonic.rate
        self.off = False
        self.life = life = Incarnation(self.lives, self.version)
        self.network.power_on(self.name)
        self.trace.line(f"{self.name} starts, incarnation {life.number}")
        nursery.start_soon(self._live, life, make, name=f"{self.name}.{life.number}")
        return life

    async def _live(self, life: Incarnation, make: Any) -> None:
        CURRENT.set(self)
        INCARNATION.set(life)
        reason = ""
        try:
            with life.scope:
                await make(self, life)
                assert self.role not in ("meta", "storage"), "the node ended without an error"
        except Exception as error:  # noqa: BLE001 - recorded and checked later
            reason = describe(error)
            if life.alive:
                self.trace.line(f"{self.name} exited: {reason}")
                self.failures.append(reason)
        finally:
            if life.alive:
                life.alive = False
                self._end_quietly()
            life.ended.set()

    def _end_quietly(self) -> None:
        for disk in self._all_disks():
            disk.generation += 1
        self.network.forget(self.name)
        self.network.break_connections(self.name, reset=True, part=True)

    def kill(self) -> None:
        """End the process as SIGKILL does."""
        if not self.up:
            return
        assert self.life is not None
        self.trace.line(f"{self.name} is killed")
        self.life.alive = False
        self._end_quietly()
        self._cancel()

    def cut_power(self, rng: random.Random | None) -> None:
        """Power off the machine, losing all unsynced writes, or a random part with `rng`."""
        if not self.up:
            return
        assert self.life is not None
        self.trace.line(f"{self.name} loses power")
        self.life.alive = False
        self.off = True
        self.network.silence(self.name)
        for disk in self._all_disks():
            disk.crash(rng.randrange if rng is not None else None)
        self._cancel()

    def add_disk(self, size: int) -> None:
        """Add a disk to a storage node, which it finds at its next start."""
        name = f"{self.name}/{len(self.more_disks) + 2}"
        self.more_disks[name] = SimDisk(name, capacity=size), Pairs()

    def _all_disks(self) -> list[SimDisk]:
        return [self.disk, *(disk for disk, _ in self.more_disks.values())]

    def corrupt(self, rng: random.Random) -> None:
        """Corrupt a metadata node's log bytes or state values."""
        self.corrupted = True
        logs = [n for n in self.disk._names if len(self.disk._names[n].now) > 200]
        if logs and rng.random() < 0.5:
            name = rng.choice(logs)
            size = len(self.disk._names[name].now)
            for _ in range(rng.randrange(1, 6)):
                self.disk.flip(name, rng.randrange(size), 1 << rng.randrange(8))
        else:
            keys = list(self.pairs)
            self.pairs.corrupted.update(rng.sample(keys, min(len(keys), rng.choice((1, 5, 50)))))
        self.trace.line(f"{self.name}: stored metadata is corrupted")

    def lose_disk(self, *, including_store: bool = True) -> None:
        """Replace the disk with an empty one; `including_store` also erases the key-value store."""
        assert not self.up
        self.disk = SimDisk(f"{self.name}.{self.lives}", capacity=self.capacity)
        if including_store:
            self.pairs = Pairs()
        self.trace.line(f"{self.name} has an empty disk in place of its own")

    def replace_disk(self) -> None:
        """Declare a simulated node's old disk lost, as `cfs node replace-disk` does."""
        disk_list = DiskList(MemoryNote(self.notes, DISKS), self.name)
        disk_list.write(structs.replace(disk, given_up=True) for disk in disk_list.read() or ())
        self.swapped = False

    def replace_failed_disks(self) -> None:
        """Exchange a stopped storage node's failed disks, and declare them lost."""
        disks = {self.name: self.disk, **{path: d for path, (d, _) in self.more_disks.items()}}
        failed = {path: disk for path, disk in disks.items() if disk._fail_at}
        for path, disk in failed.items():
            if path == self.name:
                self.lose_disk()
            else:
                self.more_disks[path] = (
                    SimDisk(f"{path}.{self.lives}", capacity=disk.capacity),
                    Pairs(),
                )
        disk_list = DiskList(MemoryNote(self.notes, DISKS), self.name)
        disk_list.write(
            structs.replace(d, given_up=d.path in failed) for d in disk_list.read() or ()
        )

    def empty(self) -> None:
        """Discard a metadata node's log and state."""
        self.lose_disk()
        self.notes.pop(NOTE_NAME, None)
        self.corrupted = False
        self.failures.clear()

    def _cancel(self) -> None:
        assert self.life is not None
        self.life.scope.cancel()
        self.stalled = False
        if self.frozen:
            thaw(self)

    def freeze(self) -> None:
        """Stop the process as SIGSTOP does."""
        self.trace.line(f"{self.name} is frozen")
        self.frozen = True

    def thaw(self) -> None:
        """Resume the process as SIGCONT does."""
        if self.frozen:
            self.trace.line(f"{self.name} resumes")
            thaw(self)


def describe(error: BaseException) -> str:
    """Describe a process's fatal error deterministically, without object addresses."""
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(sorted({describe(e) for e in error.exceptions}))
    if isinstance(error, CfsError | OSError):
        return f"{type(error).__name__}: {error}"
    frames = traceback.extract_tb(error.__traceback__)[-6:]
    where = " < ".join(f"{Path(f.filename).name}:{f.lineno}" for f in reversed(frames))
    return f"{error!r} at {where}"


def causes(error: BaseException) -> list[BaseException]:
    """Return the leaf exceptions of nested exception groups."""
    if isinstance(error, BaseExceptionGroup):
        return [cause for inner in error.exceptions for cause in causes(inner)]
    return [error]
