"""One machine with one process of the cluster: what it keeps, its ports, its lives and deaths.

A process is the production wiring (`cfs.fs.node.meta_node`, `storage_node`, `client_node`) over
`SimPorts`. It may be killed (the kernel lives on: nothing written is lost, peers see the connection
end) or lose power (what was not synced is lost, peers hear nothing), be frozen, and start again.
What a dead life still does has no effect: its disks fail, its connections are dark.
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

from cfs.core.errors import CfsError
from cfs.fs.meta.log.log_owner import NOTE_NAME
from cfs.fs.node.configuration import ClientSection, Configuration, MetaSection, StorageSection
from cfs.fs.store.ledger import FILE_NAME as DISKS
from cfs.fs.store.ledger import Ledger
from tests.sim.clocks import Monotonic, SimWall
from tests.sim.disks import Bolted, Pairs, SimDisk, SimStore
from tests.sim.engine import CURRENT, thaw
from tests.sim.network import SimTransport
from tests.sim.versions import THIS, Version

HONEST_ENDS = (
    "LogFailed", "NoSpace", "Unavailable: no disk could be opened", "OSError",
    "DeadlineExceeded", "SessionExpired",
)  # fmt: skip
"""What may end a process by itself while disks fail: it stops rather than be wrong."""
RESTART_S = 0.5
"""From the end of a process to its next start."""


class Life:
    """One run of a process."""

    def __init__(self, number: int, version: Version) -> None:
        self.number = number
        self.version = version
        """Of the software that it runs."""
        self.alive = True
        self.scope = trio.CancelScope()
        self.ended = trio.Event()
        self.node: Any = None

    def process(self, machine: Machine, name: str) -> Any:
        """Make the process that lives: `module.Class` of `cfs.cli`, in its version."""
        module, _, role = name.partition(".")
        made = getattr(self.version.module(f"cfs.fs.node.{module}"), role)
        return made(Path(machine.name), ports=SimPorts(machine, self))


class SimEntropy:
    """Chance of one machine."""

    def __init__(self, chance: random.Random) -> None:
        self._chance = chance

    def random_bytes(self, count: int) -> bytes:
        return self._chance.randbytes(count)


class SimThreads:
    """Calls take virtual time, then run at once."""

    def __init__(self, machine: Machine, life: Life) -> None:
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
    """See `cfs.fs.disk.whole.Note`."""

    def __init__(self, notes: dict[str, bytes], name: str) -> None:
        self._notes = notes
        self._name = name

    def read(self) -> bytes | None:
        return self._notes.get(self._name)

    def write(self, data: bytes) -> None:
        self._notes[self._name] = data


class SimPorts:
    """See `cfs.fs.node.ports.Ports`."""

    inline_log = True
    meta_reserve_bytes = 32 << 10
    """So small that full disks use it up."""
    core_count = 4

    def __init__(self, machine: Machine, life: Life) -> None:
        self._machine = machine
        self._life = life
        self.home = machine.home
        self.configuration = machine.configuration
        self.clock = machine.wall
        self.entropy = machine.entropy
        self.threads = SimThreads(machine, life)

    def network(self, counters: Any) -> SimTransport:
        del counters
        return SimTransport(self._machine.network, self._machine)

    def log_directory(self) -> Any:
        return Bolted(self._machine.disk, self._life)

    def state_store(self) -> SimStore:
        return SimStore(self._machine.pairs, self._life)

    def disks(self) -> list[Any]:
        machine, life = self._machine, self._life

        def open_store(fresh: bool) -> SimStore:  # noqa: FBT001 - the port
            if fresh:
                machine.pairs.clear()
            return SimStore(machine.pairs, life)

        directory = Bolted(machine.disk, life)
        place = life.version.module("cfs.fs.store.place").DiskPlace
        return [place(name=machine.name, directory=directory, open_store=open_store)]

    def note(self, name: str) -> MemoryNote:
        return MemoryNote(self._machine.notes, name)

    def memory_bytes(self) -> int:
        return 1 << 26


class Machine:
    """One machine; `name` is also its host name."""

    def __init__(
        self, *, name: str, role: str, serial: int, seed: str, network: Any, trace: Any,
        capacity: int = 1 << 40, configuration: Configuration | None = None,
    ) -> None:  # fmt: skip
        self.name = name
        self.role = role
        self.serial = serial
        self.network = network
        self.trace = trace
        self.chance = random.Random(f"{seed}/{name}")
        self.entropy = SimEntropy(random.Random(f"{seed}/{name}/entropy"))
        self.wall = SimWall(network.clock)
        self.monotonic = Monotonic()
        self.drift: float | None = None
        """How wrong its monotonic clock may go; None: it tells true time."""
        self.version = THIS
        """Of the software that is installed: its next process runs it."""
        self.off = True
        self.capacity = capacity
        self.disk = SimDisk(name, capacity=capacity)
        self.pairs = Pairs()
        self.notes: dict[str, bytes] = {}
        self.files: dict[str, bytes] = {}
        """Its node's own directory."""
        self.configuration = configuration or Configuration(
            meta=MetaSection(pack_after_s=4.0),
            storage=StorageSection(reserve_bytes=1 << 20),
            client=ClientSection(cache_bytes=256 << 10),
        )
        self.life: Life | None = None
        self.lives = 0
        self.frozen = False
        self.stash: list[Any] = []
        self.stalled = False
        self.slow = 1.0
        self.restart_s = RESTART_S
        self.failures: list[str] = []
        """What ended a life by itself."""
        self.rotten = False
        """What it keeps was damaged: a metadata node refuses to go on with that."""
        self.swapped = False
        """A storage node has an empty disk in place of its own, and nobody said that it may."""

    # --- for `SimThreads`

    @staticmethod
    def uses_disk(function: Any) -> bool:
        module = getattr(function, "__module__", "") or ""
        return module.startswith(("cfs.fs.store", "cfs.fs.meta", "cfs.fs.kv", "cfs.fs.root"))

    def takes(self, function: Any) -> float:
        if self.uses_disk(function):
            return (0.0002 + 0.001 * self.chance.random()) * self.slow
        return 0.00002 + 0.0001 * self.chance.random()

    @property
    def home(self) -> Any:
        """The node's own directory, as the software that is installed has it."""
        return self.version.module("tests.sim.homes").SimHome(self.files, self.name)

    # --- lives

    @property
    def honest(self) -> bool:
        """Whether the last life that ended by itself had a right to: a failed or full disk."""
        troubled = bool(self.disk.faults) or self.disk.capacity < self.capacity
        return (
            self.refuses
            or self.misses_disk
            or self.outdated
            or (troubled and self.failures[-1].startswith(HONEST_ENDS))
        )

    @property
    def refuses(self) -> bool:
        """Whether it ended because of damage, or for want of its log, and is to be rebuilt."""
        return self.rotten and self.failures[-1].startswith(("Corrupt", "Refused"))

    @property
    def outdated(self) -> bool:
        """Whether it ended because the cluster has risen beyond its software."""
        return self.version is THIS and any(f.startswith("Newer") for f in self.failures[-1:])

    @property
    def misses_disk(self) -> bool:
        """Whether it ended because it has not the disk that it had."""
        return self.swapped and "cfs node replace-disk" in self.failures[-1]

    @property
    def node(self) -> Any:
        """The running node; None when it is down."""
        return self.life.node if self.life is not None and self.life.alive else None

    @property
    def up(self) -> bool:
        return self.life is not None and self.life.alive

    async def start(self, nursery: trio.Nursery, make: Callable[[Machine, Life], Any]) -> Life:
        """Begin a life: `make(machine, life)` is an async function that runs until cancelled."""
        assert not self.up, self.name
        self.lives += 1
        if self.off and self.drift is not None:
            self.monotonic.boot(self.network.clock.now, self.chance, self.drift)
            self.wall.rate = self.monotonic.rate
        self.off = False
        self.life = life = Life(self.lives, self.version)
        self.network.power_on(self.name)
        self.trace.line(f"{self.name} starts, life {life.number}")
        nursery.start_soon(self._live, life, make, name=f"{self.name}.{life.number}")
        return life

    async def _live(self, life: Life, make: Any) -> None:
        CURRENT.set(self)
        reason = ""
        try:
            with life.scope:
                await make(self, life)
        except Exception as error:  # noqa: BLE001 - what ends a life is judged below
            reason = describe(error)
            if life.alive:
                self.trace.line(f"{self.name} ended by itself: {reason}")
                self.failures.append(reason)
        finally:
            if life.alive:
                life.alive = False
                self._end_quietly()
            life.ended.set()

    def _end_quietly(self) -> None:
        self.disk.generation += 1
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

    def cut_power(self, chance: random.Random | None) -> None:
        """End the machine: what was not synced is lost, or with `chance` in part."""
        if not self.up:
            return
        assert self.life is not None
        self.trace.line(f"{self.name} loses power")
        self.life.alive = False
        self.off = True
        self.network.silence(self.name)
        self.disk.crash(chance.randrange if chance is not None else None)
        self._cancel()

    def rot(self, chance: random.Random) -> None:
        """Damage what a metadata node keeps: bytes of its log, or values of its state."""
        self.rotten = True
        logs = [n for n in self.disk._names if len(self.disk._names[n].now) > 200]
        if logs and chance.random() < 0.5:
            name = chance.choice(logs)
            size = len(self.disk._names[name].now)
            for _ in range(chance.randrange(1, 6)):
                self.disk.flip(name, chance.randrange(size), 1 << chance.randrange(8))
        else:
            keys = list(self.pairs)
            self.pairs.rotten.update(chance.sample(keys, min(len(keys), chance.choice((1, 5, 50)))))
        self.trace.line(f"{self.name}: what it keeps is damaged")

    def lose_disk(self, *, all_of_it: bool = True) -> None:
        """Put an empty disk in place of the one it had; else the pairs are on another."""
        assert not self.up
        self.disk = SimDisk(f"{self.name}.{self.lives}", capacity=self.capacity)
        if all_of_it:
            self.pairs = Pairs()
        self.trace.line(f"{self.name} has an empty disk in place of its own")

    def replace_disk(self) -> None:
        """Do what `cfs node replace-disk` does."""
        ledger = Ledger(MemoryNote(self.notes, DISKS), self.name)
        ledger.write(structs.replace(disk, given_up=True) for disk in ledger.read() or ())
        self.swapped = False

    def empty(self) -> None:
        """Set aside what a metadata node keeps."""
        self.lose_disk()
        self.notes.pop(NOTE_NAME, None)
        self.rotten = False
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
        """Let it go on."""
        if self.frozen:
            self.trace.line(f"{self.name} goes on")
            thaw(self)


def describe(error: BaseException) -> str:
    """Say what ended a life, without addresses of objects."""
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(sorted({describe(e) for e in error.exceptions}))
    if isinstance(error, CfsError | OSError):
        return f"{type(error).__name__}: {error}"
    frames = traceback.extract_tb(error.__traceback__)[-6:]
    where = " < ".join(f"{Path(f.filename).name}:{f.lineno}" for f in reversed(frames))
    return f"{error!r} at {where}"


def causes(error: BaseException) -> list[BaseException]:
    """Give the exceptions below groups."""
    if isinstance(error, BaseExceptionGroup):
        return [cause for inner in error.exceptions for cause in causes(inner)]
    return [error]
