"""Application workloads on the mounts, with one thread per mount and workload.

register  one value, overwritten in place
append    lines appended to one file
set       files created in a directory, which is also listed
swap      a file replaced by rename
lock      a flock held briefly
bank      money transferred between files under a lock

A client that is unreachable for seconds loses its locks but keeps running. It learns of the loss
only at its next operation on the lock file. The bank workload therefore probes its lock after each
transaction, and is not checked if the lock was lost.

After an error, an operation's outcome is unknown; EIO also means that earlier operations may be
lost. When a mount daemon is restarted, its threads continue on the new one.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import random
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.chaos import bulk
from tests.chaos.journal import Journal
from tests.chaos.machines import Client
from tests.chaos.wires import sh
from tests.sim.history import Op

KINDS = ("register", "append", "set", "swap", "lock", "bank")
BULK = ("tree", "large")
"""The chaos test workloads whose operations are not recorded for consistency checking.

See `bulk`.
"""
ACCOUNTS, START = 4, 100
PAUSE_S = 0.08
LISTEN_S = 0.05
REGISTER_BYTES = 64
CLONE_FILES = 0x400


class RunEnded(Exception):
    """Raised in a workload thread when the chaos test run has ended."""


def unshare_descriptors() -> None:
    """Unshare the calling thread's file descriptor table.

    Otherwise a program started by another thread would inherit this thread's descriptors and block
    before exec until the mount has handled their close. That could block the very command that
    repairs a link. Descriptors copied by the unshare are closed here, or the pipe of a program that
    was just being started would never reach EOF.
    """
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_FILES):
        raise OSError(ctypes.get_errno(), "unshare")
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))


class Work:
    """The workload threads of one chaos test run."""

    def __init__(
        self,
        clients: list[Client],
        journal: Journal,
        kinds: tuple[str, ...],
        seed: int,
        directory: str,
        pace: float = 1.0,
    ):
        self._pace = pace
        self._journal = journal
        self._directory = directory
        self._kinds = kinds
        self._stopping = threading.Event()
        self.failures: list[str] = []
        self._threads = [
            threading.Thread(
                target=self._run,
                args=(kind, client, random.Random(f"{seed}/{client.name}/{kind}")),
                name=f"{client.name} {kind}",
                daemon=True,
            )
            for client in clients
            for kind in kinds
        ]
        self._threads += [
            threading.Thread(
                target=self._listen, args=(client,), name=f"{client.name} log", daemon=True
            )
            for client in clients
        ]
        self._prepare(clients[0])

    def _prepare(self, client: Client) -> None:
        """Create the files of every workload; they are durable on return."""
        top = client.mount / self._directory
        top.mkdir()
        for kind in self._kinds:
            (top / kind).mkdir()
        for name in ("register/value", "append/lines", "lock/lock", "bank/lock", "swap/value"):
            if name.partition("/")[0] in self._kinds:
                (top / name).touch()
        if "bank" in self._kinds:
            for number in range(ACCOUNTS):
                (top / f"bank/{number}").write_bytes(b"%08d" % START)
        sh(*client.program, "sync", top)

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self, seconds: float) -> None:
        """Stop all workload threads, and record a failure for each that hangs."""
        self._stopping.set()
        deadline = time.monotonic() + seconds
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
            if thread.is_alive():
                self.failures.append(f"{thread.name} hangs after everything was healed")

    def _run(self, kind: str, client: Client, rng: random.Random) -> None:
        unshare_descriptors()
        with contextlib.suppress(RunEnded):
            while True:
                while not client.ready.wait(0.2):
                    self._check()
                self._check()
                worker = Worker(self._journal, client, rng, self._rest, self._directory)
                try:
                    with worker.opened(kind):
                        getattr(worker, kind)()
                except OSError as error:
                    name = errno.errorcode.get(error.errno or 0, "?")
                    self._journal.errors[f"{kind} {worker.doing} {name}"] += 1
                    time.sleep(0.3)
                except RunEnded:
                    raise
                except Exception as error:
                    self.failures.append(f"{client.name} {kind}: {error!r}")
                    raise RunEnded from error

    def _listen(self, client: Client) -> None:
        """Watch a daemon's log for session expiries, which may lose unsynced changes.

        The daemon writes back the data that it still holds, so those changes take effect later than
        they were acknowledged.
        """
        while not self._stopping.wait(LISTEN_S):
            life = client.life
            if client.sessions_expired():
                self._journal.errors["session lost"] += 1
                self._journal.lost(life)

    def _rest(self, seconds: float) -> None:
        self._stopping.wait(seconds / self._pace)
        self._check()

    def _check(self) -> None:
        if self._stopping.is_set():
            raise RunEnded


class Worker:
    """Runs one chaos test workload on a mount, until an error or the end of the test.

    A worker lasts for at most one run of the mount daemon.
    """

    def __init__(
        self,
        journal: Journal,
        client: Client,
        rng: random.Random,
        rest: Callable[[float], None],
        directory: str,
    ):
        self.journal = journal
        self.client = client
        self.life = client.life
        self.base = client.mount / directory
        self.rng = rng
        self._rest = rest
        self.fd = -1
        self.count = 0
        self.doing = "open"

    @contextlib.contextmanager
    def opened(self, kind: str) -> Iterator[None]:
        """Keep the workload's file open, because data loss is reported once per open file."""
        name, flags = {
            "register": ("register/value", os.O_RDWR),
            "append": ("append/lines", os.O_RDWR | os.O_APPEND),
            "set": ("set", os.O_RDONLY),
            "swap": ("swap", os.O_RDONLY),
            "lock": ("lock/lock", os.O_RDWR),
            "bank": ("bank/lock", os.O_RDWR),
            "tree": ("tree", os.O_RDONLY),
            "large": ("large", os.O_RDONLY),
        }[kind]
        self.fd = os.open(self.base / name, flags)
        try:
            yield
        finally:
            with contextlib.suppress(OSError):
                os.close(self.fd)

    def pause(self, mean_s: float = PAUSE_S) -> None:
        self._rest(self.rng.expovariate(1 / mean_s))
        if self.client.life != self.life:  # paths now lead to another client of the history
            raise OSError(errno.ENOTCONN, "the mount was replaced during a pause")

    def perform(
        self, object_: str, kind: str, args: tuple[Any, ...], call: Callable[[], Any]
    ) -> Op:
        """Run a file operation, recording its outcome for consistency checks; re-raise errors."""
        op = self.journal.begin(self.life, object_, kind, *args)
        self.doing = kind
        try:
            value = call()
        except OSError as error:
            self.journal.end(op, None)
            if error.errno == errno.EIO:
                self.journal.lost(self.life, object_)
            raise
        self.journal.end(op, ("ok", value))
        self.journal.took(f"{object_} {kind}", op.invoke)
        return op

    def sync(self, object_: str, fd: int) -> None:
        marked = self.journal.unsynced(self.life, object_)
        try:
            with self.timed(f"{object_} fsync"):
                os.fsync(fd)
        except OSError:
            self.journal.lost(self.life, object_)
            raise
        self.journal.synced(self.life, marked)

    @contextlib.contextmanager
    def timed(self, kind: str) -> Iterator[None]:
        """Record the latency of an operation that is not checked for consistency."""
        self.doing, began = kind, self.journal.clock.now
        yield
        self.journal.took(kind, began)

    def word(self) -> bytes:
        self.count += 1
        return f"{self.life}.{self.count}.{self.rng.getrandbits(32):08x}".encode()

    # --- workloads

    def tree(self) -> None:
        bulk.tree(self)

    def large(self) -> None:
        bulk.large(self)

    def register(self) -> None:
        while True:
            self.pause()
            if self.rng.random() < 0.5:
                self.perform("register", "read", (), lambda: os.pread(self.fd, REGISTER_BYTES, 0))
            else:
                data = self.word().ljust(REGISTER_BYTES, b".")
                self.perform(
                    "register",
                    "replace",
                    (data,),
                    lambda d=data: _assert_full_write(os.pwrite(self.fd, d, 0), d),
                )
                if self.rng.random() < 0.3:
                    self.sync("register", self.fd)

    def append(self) -> None:
        while True:
            self.pause()
            if self.rng.random() < 0.3:
                self.perform("append", "read", (), lambda: os.pread(self.fd, 1 << 22, 0))
            else:
                data = self.word() + b"\n"
                self.perform(
                    "append",
                    "append",
                    (data,),
                    lambda d=data: _assert_full_write(os.write(self.fd, d), d),
                )
                if self.rng.random() < 0.3:
                    self.sync("append", self.fd)

    def set(self) -> None:
        directory = self.base / "set"
        while True:
            self.pause()
            if self.rng.random() < 0.3:
                self.perform(
                    "set", "read", (), lambda: frozenset(p.name for p in directory.iterdir())
                )
            else:
                name = self.word().decode()
                self.perform("set", "create", (name,), (directory / name).touch)
                if self.rng.random() < 0.3:
                    self.sync("set", self.fd)

    def swap(self) -> None:
        target = self.base / "swap/value"
        while True:
            self.pause()
            if self.rng.random() < 0.5:
                self.perform("swap", "read", (), target.read_bytes)
                continue
            data = self.word() * self.rng.choice((1, 20, 2000))
            new = self.base / f"swap/{self.life}.{self.count}"
            with new.open("wb") as file:

                def replaced(file: Any = file, data: bytes = data, new: Path = new) -> None:
                    file.write(data)
                    file.flush()
                    new.rename(target)

                self.perform("swap", "replace", (data,), replaced)
                if self.rng.random() < 0.4:
                    self.sync("swap", file.fileno())

    def lock(self) -> None:
        while True:
            self.pause()
            try:
                fcntl.flock(self.fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            began = until = time.monotonic()
            for _ in range(self.rng.randrange(1, 6)):
                probed_at = time.monotonic()
                os.pwrite(self.fd, b"x", 0)  # fails if the lock was already lost
                until = probed_at
                time.sleep(0.03 * self.rng.random())
            self.journal.held.append((0, self.life, began, until))
            fcntl.flock(self.fd, fcntl.LOCK_UN)

    def bank(self) -> None:
        while True:
            self.pause()
            try:
                fcntl.flock(self.fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            try:
                self._transact()
            finally:
                self._probe_lock("bank")
            fcntl.flock(self.fd, fcntl.LOCK_UN)

    def _transact(self) -> None:
        if self.rng.random() < 0.3:
            self.perform("bank", "read", (), lambda: tuple(map(self._balance, range(ACCOUNTS))))
            return
        payer, payee = self.rng.sample(range(ACCOUNTS), 2)
        amount = self.rng.randrange(1, 20)
        for account, change in ((payer, -amount), (payee, amount)):
            self._move(account, change)

    def _probe_lock(self, object_: str) -> None:
        """If a file lock was lost, exempt the data that it protects from consistency checks."""
        try:
            os.pwrite(self.fd, b"x", 0)
        except OSError:
            if self.client.ready.is_set() and self.client.life == self.life:
                self.journal.unchecked.add(object_)
            raise

    def _balance(self, account: int) -> int:
        return int((self.base / f"bank/{account}").read_bytes())

    def _move(self, account: int, change: int) -> None:
        path = self.base / f"bank/{account}"

        def move() -> None:
            fd = os.open(path, os.O_RDWR)
            try:
                old = int(os.pread(fd, 8, 0))
                os.pwrite(fd, b"%08d" % (old + change), 0)
                os.fsync(fd)
            finally:
                os.close(fd)

        self.perform("bank", "write", (account, change), move)
        self.journal.synced(self.life, self.journal.unsynced(self.life, "bank"))


def bank_step(state: tuple[int, ...], op: Op) -> tuple[int, ...] | None:
    """Apply a balance change, or a read of all balances, to a reference model of bank accounts."""
    if op.kind == "read":
        return state if op.result is not None and op.result[1] == state else None
    account, change = op.args
    return tuple(b + change if n == account else b for n, b in enumerate(state))


def _assert_full_write(count: int, data: bytes) -> None:
    assert count == len(data), "a short write"
