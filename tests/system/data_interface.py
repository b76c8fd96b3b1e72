"""Makes the same seeded calls of Linux's data interface on a mount and on a local file system.

    python -m tests.system.data_interface LOCAL DIRECTORY... --seed N --steps N
        [--client CLIENT_DIRECTORY]... [--faults stall crash]

Each DIRECTORY is the same empty directory on another mount. Descriptors and mappings stay open
while others are used. Every result and error must equal the local one, apart from the differences
in docs/coherence.md, each of which is allowed for in one place below. Every step is logged in
LOCAL/steps before it runs, so that the log also explains a SIGBUS. The program prints `equal`.

Faults need each mount's client directory. A stall must change nothing. A killed daemon may lose
only changes that were not synced, and the next fsync must then fail.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import fcntl
import mmap
import os
import random
import signal
import struct
import threading
import time
import traceback
from dataclasses import dataclass
from pathlib import Path

from cfs.fs.node import processes
from tests.system import kernel_io
from tests.system.cluster import until
from tests.system.fsx import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE, fallocate

NAMES = ("one", "two")
SIZE_MAX = 2 << 20
LENGTHS = (1, 100, 4096, 4097, 20_000, 20_000, 60_000, 1_200_000)
PIPE_BYTES = 60_000
DESCRIPTORS_MAX, MAPPINGS_MAX = 8, 4
RELEASE_S = 10
"""How long a lock may outlive its descriptor: the kernel tells the daemon asynchronously."""
CALLS = {
    "open": 8,
    "close": 3,
    "dup": 2,
    "set_flags": 6,
    "seek": 3,
    "write": 10,
    "read": 8,
    "write_at": 16,
    "read_at": 14,
    "sync": 3,
    "splice_in": 3,
    "splice_out": 3,
    "copy": 3,
    "truncate": 4,
    "allocate": 3,
    "map": 4,
    "store": 10,
    "load": 12,
    "unmap": 1,
    "lock": 6,
    "fork": 2,
    "compare": 2,
}
STEPS_PER_FAULT = 100
STALLS_S = (0.2, 2, 6)
"""The longest outlasts a lease, and the time for which other clients wait."""
IN_CHILD = ("write", "read", "set_flags", "write_at", "store", "load", "lock")


@dataclass(eq=False)
class Pair:
    """A descriptor or mapping on a mount, and its local twin."""

    mount: int
    name: str
    tested: int | mmap.mmap
    local: int | mmap.mmap
    opened: int = 0
    """The flags of the open."""
    was_cut: bool = False
    """Whether the file has been shorter than this mapping."""


def outcome(call, *arguments):
    try:
        return call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]


class Exerciser:
    """The open descriptors and mappings, and a method for each entry of `CALLS`."""

    def __init__(self, directories, local, seed):
        self.directories, self.local, self.rng = directories, local, random.Random(seed)
        self.descriptors: list[Pair] = []
        self.mappings: list[Pair] = []
        self._log = (local / "steps").open("w", buffering=1)
        self._interfaces = kernel_io.interfaces()
        for name in NAMES:
            for directory in (local, directories[0]):
                (directory / name).touch()

    def step(self):
        name = (
            self.rng.choices(list(CALLS), list(CALLS.values()))[0] if self.descriptors else "open"
        )
        self.note(f"\n{name}")
        getattr(self, f"_{name}")()
        for mapping in self.mappings:
            mapping.was_cut |= self._size(mapping) < len(mapping.local)

    def note(self, *words):
        print(*words, end=" ", file=self._log, flush=True)

    def close_all(self):
        for pairs, close in ((self.mappings, mmap.mmap.close), (self.descriptors, os.close)):
            while pairs:
                pair = pairs.pop()
                outcome(close, pair.tested)
                close(pair.local)

    def compare_all(self):
        for mount in range(len(self.directories)):
            for name in NAMES:
                self._enter(mount, name)
                self._same(
                    *((d / name).read_bytes() for d in (self.directories[mount], self.local))
                )

    # --- choices and comparisons

    def _pick(self, pairs):
        pair = self.rng.choice(pairs)
        self.note(f"{pair.name}@{pair.mount}", pair.tested if isinstance(pair.tested, int) else "")
        self._enter(pair.mount, pair.name)
        return pair

    def _enter(self, mount, name):
        """Allow for this difference: other mounts see a mapping's changes after msync."""
        for mapping in self.mappings:
            if mapping.mount != mount and mapping.name == name:
                mapping.tested.flush()

    def _refresh(self, pair):
        """Allow for this difference: some calls use the size that the kernel last saw."""
        if len(self.directories) > 1:
            (self.directories[pair.mount] / pair.name).stat()

    def _size(self, pair):
        return (self.local / pair.name).stat().st_size

    def _span(self, limit, length_max=SIZE_MAX):
        at = self.rng.randrange(min(limit, SIZE_MAX) + 1)
        length = min(length_max, self.rng.randint(1, self.rng.choice(LENGTHS)))
        if self.rng.random() < 0.3:
            at, length = at - at % 4096, max(length - length % 4096, min(4096, length_max))
        self.note(at, length)
        return at, length

    def _both(self, pair, call):
        result = outcome(call, pair.tested)
        self._same(result, outcome(call, pair.local))
        return result

    def _same(self, tested, local):
        if isinstance(tested, bytes) and isinstance(local, bytes) and tested != local:
            at = len(os.path.commonprefix([tested, local]))  # noqa: RUF071 bytes, not paths
            tested, local = ((len(d), at, d[at : at + 8].hex()) for d in (tested, local))
        assert tested == local, f"the mount gives {tested!r:.200}, the local disk {local!r:.200}"

    # --- descriptors

    def _open(self):
        if len(self.descriptors) >= DESCRIPTORS_MAX:
            self._close()
        rng = self.rng
        mount, name = rng.randrange(len(self.directories)), rng.choice(NAMES)
        flags = rng.choice((os.O_RDONLY, os.O_WRONLY, *[os.O_RDWR] * 6))
        chances = {os.O_APPEND: 0.25, os.O_DIRECT: 0.25, os.O_DSYNC: 0.1, os.O_TRUNC: 0.05}
        flags |= sum(flag for flag, chance in chances.items() if rng.random() < chance)
        self._enter(mount, name)
        tested = os.open(self.directories[mount] / name, flags)
        # O_DIRECT changes no result, but a local disk demands alignment for it
        local = os.open(self.local / name, flags & ~(os.O_DIRECT | os.O_DSYNC))
        self.note(f"{name}@{mount}", tested, oct(flags))
        self.descriptors.append(Pair(mount, name, tested, local, flags))

    def _close(self):
        pair = self._pick(self.descriptors)
        self.descriptors.remove(pair)
        self._both(pair, os.close)

    def _dup(self):
        pair = self._pick(self.descriptors)
        if len(self.descriptors) < DESCRIPTORS_MAX:
            twin = Pair(pair.mount, pair.name, os.dup(pair.tested), os.dup(pair.local), pair.opened)
            self.note(twin.tested)
            self.descriptors.append(twin)

    def _set_flags(self):
        pair = self._pick(self.descriptors)
        appends, direct = self.rng.choice((0, os.O_APPEND)), self.rng.choice((0, 0, os.O_DIRECT))
        self.note(oct(appends | direct))
        fcntl.fcntl(pair.tested, fcntl.F_SETFL, appends | direct)
        fcntl.fcntl(pair.local, fcntl.F_SETFL, appends)

    def _seek(self):
        pair = self._pick(self.descriptors)
        whence = self.rng.choice((os.SEEK_SET, os.SEEK_END))
        at = self._span(self._size(pair))[0] * (1 if whence == os.SEEK_SET else -1)
        self._both(pair, lambda fd: os.lseek(fd, at, whence))

    # --- reads and writes

    def _data(self, pair, length):
        return self.rng.randbytes(1 if self._size(pair) > SIZE_MAX else length)

    def _write(self):
        pair = self._pick(self.descriptors)
        data = self._data(pair, self._span(0)[1])
        self._both(pair, lambda fd: os.write(fd, data))
        if len(self.directories) > 1 and fcntl.fcntl(pair.local, fcntl.F_GETFL) & os.O_APPEND:
            # allow for this difference: the offset after an append rests on the size last seen
            os.lseek(pair.tested, os.lseek(pair.local, 0, os.SEEK_CUR), os.SEEK_SET)
        self._both(pair, lambda fd: os.lseek(fd, 0, os.SEEK_CUR))

    def _read(self):
        pair = self._pick(self.descriptors)
        length = self._span(0)[1]
        self._both(pair, lambda fd: os.read(fd, length))

    def _interface(self):
        interface = self.rng.choice(self._interfaces)
        self.note(interface.__name__)
        return interface

    def _write_at(self, choices=(0, 0, 0, os.RWF_DSYNC, os.RWF_SYNC, os.RWF_APPEND)):
        pair, interface = self._pick(self.descriptors), self._interface()
        at, length = self._span(self._size(pair) + 10_000)
        data = bytearray(self._data(pair, length))
        flags = self.rng.choice(choices)
        self.note(flags)
        if flags == os.RWF_APPEND:
            self._refresh(pair)
        self._same(
            outcome(interface, "write", pair.tested, data, at, flags),
            outcome(interface, "write", pair.local, data, at, flags & os.RWF_APPEND),
        )

    def _read_at(self):
        pair, interface = self._pick(self.descriptors), self._interface()
        at, length = self._span(self._size(pair))
        if pair.opened & os.O_APPEND and interface is not kernel_io.vectored:
            self._refresh(pair)

        def read(fd):
            buffer = bytearray(length)
            return bytes(buffer[: interface("read", fd, buffer, at, 0)])

        self._both(pair, read)

    def _sync(self):
        self._same(self._interface()("fsync", self._pick(self.descriptors).tested, None, 0, 0), 0)

    def _splice_in(self):
        pair = self._pick(self.descriptors)
        at, length = self._span(self._size(pair) + 10_000, PIPE_BYTES)
        data = self._data(pair, length)

        def splice(fd):
            with _pipe() as (out, into):
                os.write(into, data)
                return os.splice(out, fd, len(data), offset_dst=at)

        self._both(pair, splice)

    def _splice_out(self):
        pair = self._pick(self.descriptors)
        at, length = self._span(self._size(pair), PIPE_BYTES)
        sends = self.rng.random() < 0.5
        self._refresh(pair)

        def splice(fd):
            with _pipe() as (out, into):
                count = (
                    os.sendfile(into, fd, at, length) if sends else os.splice(fd, into, length, at)
                )
                return os.read(out, count) if count else b""

        self._both(pair, splice)

    def _copy(self):
        source = self._pick(self.descriptors)
        target = self._pick([pair for pair in self.descriptors if pair.mount == source.mount])
        (at, length), (to, _) = self._span(self._size(source)), self._span(self._size(target))
        self._refresh(source)

        def copy(from_fd, to_fd):
            done = 0
            while count := os.copy_file_range(from_fd, to_fd, wanted - done, at + done, to + done):
                done += count
            return done

        wanted = min(length, self._size(source) - at)
        self._same(
            outcome(copy, source.tested, target.tested), outcome(copy, source.local, target.local)
        )

    def _truncate(self):
        pair = self._pick(self.descriptors)
        size = self._span(self._size(pair) * 3 // 2 + 5000)[0]
        self._both(pair, lambda fd: os.ftruncate(fd, size))

    def _allocate(self):
        pair = self._pick(self.descriptors)
        at, length = self._span(self._size(pair))
        mode = self.rng.choice((0, PUNCH_HOLE | KEEP_SIZE, ZERO_RANGE, ZERO_RANGE | KEEP_SIZE))
        self.note(mode)
        self._both(pair, lambda fd: fallocate(fd, mode, at, length))

    def _compare(self):
        pair = self._pick(self.descriptors)
        self._both(pair, lambda fd: os.fstat(fd).st_size)
        self._both(pair, lambda fd: os.pread(fd, 2 * SIZE_MAX, 0))

    # --- mappings

    def _map(self):
        if len(self.mappings) >= MAPPINGS_MAX:
            self._unmap()
        pair = self._pick(self.descriptors)
        if self._size(pair) and fcntl.fcntl(pair.local, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDWR:
            views = (mmap.mmap(fd, 0) for fd in (pair.tested, pair.local))
            self.mappings.append(Pair(pair.mount, pair.name, *views))

    def _unmap(self):
        if self.mappings:
            pair = self._pick(self.mappings)
            self.mappings.remove(pair)
            self._both(pair, mmap.mmap.close)

    def _mapped_span(self):
        pair = self._pick(self.mappings)
        end = min(len(pair.local), self._size(pair))
        at, length = self._span(end)
        if pair.was_cut:  # the kernel may still have that smaller size
            self._refresh(pair)
        return pair, slice(at, min(end, at + length))

    def _store(self):
        if self.mappings:
            pair, span = self._mapped_span()
            pair.tested[span] = pair.local[span] = self.rng.randbytes(span.stop - span.start)

    def _load(self):
        if self.mappings:
            pair, span = self._mapped_span()
            self._same(pair.tested[span], pair.local[span])

    # --- faults

    def stall(self, mount, client):
        """Pause a daemon, while another mount needs its directory but none of its files."""
        pid, seconds = processes.running(client), self.rng.choice(STALLS_S)
        self.note(seconds)
        resume = threading.Timer(seconds, os.kill, (pid, signal.SIGCONT))
        os.kill(pid, signal.SIGSTOP)
        resume.start()
        try:
            if len(self.directories) > 1:
                (self.directories[mount - 1] / f"other{self.rng.getrandbits(32)}").touch()
        finally:
            resume.join()

    def crash(self, mount, client):
        """Kill a daemon, either with unsynced changes or right after some synchronous writes."""
        synced = self.rng.random() < 0.5
        if synced:
            self._open()
            for name in NAMES:
                self._same(self._fsync(mount, name), None)
            for _ in range(self.rng.randrange(12)):
                self.note("\n  write_at")
                self._write_at((os.RWF_DSYNC, os.RWF_SYNC))
        pid = processes.running(client)
        os.kill(pid, signal.SIGKILL)
        until(lambda: processes.running(client) not in {None, pid}, seconds=120, what="a successor")
        for name in NAMES:
            if error := self._fsync(mount, name):
                self.note(f"\n  lost {name}")
                assert (error, synced) == ("EIO", False), f"{error} after a crash"
                self._accept_loss(mount, name)
        self.compare_all()

    def _fsync(self, mount, name):
        """Sync a file through a new descriptor; as always, closing it ends POSIX locks."""
        os.close(os.open(self.local / name, os.O_RDONLY))
        fd = os.open(self.directories[mount] / name, os.O_RDONLY)
        try:
            return outcome(os.fsync, fd)
        finally:
            outcome(os.close, fd)

    def _accept_loss(self, mount, name):
        """Let each descriptor report a loss, and continue from what the mount has kept."""
        for pairs, sync in ((self.descriptors, os.fsync), (self.mappings, mmap.mmap.flush)):
            for pair in pairs:
                if (pair.mount, pair.name) == (mount, name):
                    assert any(not outcome(sync, pair.tested) for _ in range(3)), "EIO persists"
        self._enter(mount, name)
        (self.local / name).write_bytes((self.directories[mount] / name).read_bytes())
        for mapping in self.mappings:
            mapping.was_cut = True

    # --- locks and processes

    def _lock(self):
        pair, rng = self._pick(self.descriptors), self.rng
        # a process is one owner of POSIX locks locally, but another one on each mount
        commands = (None, fcntl.F_OFD_SETLK, fcntl.F_SETLK)[
            : 3 if len(self.directories) == 1 else 2
        ]
        command, strength = rng.choice(commands), rng.randrange(3)
        kind = (fcntl.F_RDLCK, fcntl.F_WRLCK, fcntl.F_UNLCK)[strength]
        record = struct.pack("hhqqi4x", kind, os.SEEK_SET, rng.randrange(8), rng.randrange(4), 0)
        self.note(command, strength, record.hex())

        def lock(fd):
            if command is not None:
                fcntl.fcntl(fd, command, record)
                return
            fcntl.flock(fd, fcntl.LOCK_UN)  # flock(2) leaves open what a failed conversion keeps
            fcntl.flock(fd, (fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN)[strength] | fcntl.LOCK_NB)

        expected, deadline = outcome(lock, pair.local), time.monotonic() + RELEASE_S
        while (found := outcome(lock, pair.tested)) == "EAGAIN" != expected:
            if time.monotonic() > deadline:
                break
            time.sleep(0.01)
        self._same(found, expected)

    def _fork(self):
        """Make some calls in a child, which shares offsets, flags, mappings and some locks."""
        seed = self.rng.getrandbits(32)
        if child := os.fork():
            assert os.waitpid(child, 0)[1] == 0, "the child failed"
            return
        try:
            self.rng.seed(seed)
            for name in self.rng.choices(IN_CHILD, k=4):
                self.note(f"\n  {name}")
                getattr(self, f"_{name}")()
        except BaseException:  # noqa: BLE001 the child must not return
            traceback.print_exc()
            os._exit(1)
        os._exit(0)


@contextlib.contextmanager
def _pipe():
    ends = os.pipe()
    try:
        fcntl.fcntl(ends[0], fcntl.F_SETPIPE_SZ, 1 << 18)
        yield ends
    finally:
        for end in ends:
            os.close(end)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("local", type=Path)
    parser.add_argument("directories", type=Path, nargs="+")
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--client", type=Path, action="append")
    parser.add_argument("--faults", nargs="+", choices=("stall", "crash"), default=())
    options = parser.parse_args()
    exerciser = Exerciser(options.directories, options.local, options.seed)
    for number in range(1, options.steps + 1):
        exerciser.step()
        if options.faults and not number % STEPS_PER_FAULT:
            fault = exerciser.rng.choice(options.faults)
            mount = exerciser.rng.randrange(len(options.directories))
            exerciser.note(f"\n{fault} @{mount}")
            getattr(exerciser, fault)(mount, options.client[mount])
    exerciser.close_all()
    exerciser.compare_all()
    print("equal")


if __name__ == "__main__":
    main()
