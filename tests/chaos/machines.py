"""Test machines with their own network namespace, disk and processes, and their faults.

A server's node directories are on its own loop-mounted file system, so a power cut can be emulated:
`FS_IOC_SHUTDOWN` without a log flush, then SIGKILL, then a remount. Each start of a client's mount
daemon is a new incarnation (`life`).
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import signal
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

from cfs.fs.gateway.fuse.attachment import device_of
from tests.chaos.guard import mounted
from tests.chaos.wires import Wires, sh

FS_IOC_SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = 2
UNMOUNT_TRIES = 150
IMAGE_BYTES = 2 << 30  # sparse
CFS = (sys.executable, "-m", "cfs.cli.main")


class Process:
    """A restartable process in a machine's network namespace."""

    def __init__(self, wires: Wires, machine: str, log: Path, *command: object) -> None:
        self._command = [*wires.inside(machine), *map(str, command)]
        self._log = log
        self.running: subprocess.Popen | None = None
        self._crashes: list[int] = []
        self._end_is_known = False
        self._lock = threading.RLock()

    def take_crashes(self) -> list[int]:
        """Return the exit codes of the runs that the test did not end, since the last call."""
        with self._lock:
            if self.running is not None and not self.alive:
                self.expect_end()
            crashes, self._crashes = self._crashes, []
        return crashes

    def expect_end(self) -> None:
        """Excuse the end of the current run, unless it has already ended."""
        with self._lock:
            if self.running is not None and not self.alive and not self._end_is_known:
                self._crashes.append(self.running.returncode)
            self._end_is_known = True

    def start(self) -> None:
        with self._lock, self._log.open("ab") as log:
            self.expect_end()
            self._end_is_known = False
            self.running = subprocess.Popen(  # one session each: Linux divides CPU time by session
                self._command,
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )

    @property
    def alive(self) -> bool:
        return self.running is not None and self.running.poll() is None

    def signal(self, number: int) -> None:
        """Send a signal to the process if it is running."""
        if number in (signal.SIGKILL, signal.SIGTERM):
            self.expect_end()
        if self.alive:
            self.running.send_signal(number)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        if self.running is not None:
            self.signal(signal.SIGKILL)
            self.running.wait(timeout=30)

    def end(self, timeout_s: float = 20.0) -> None:
        """Stop the process with SIGTERM, or with SIGKILL after a timeout."""
        self.signal(signal.SIGCONT)
        self.signal(signal.SIGTERM)
        if self.running is not None:
            try:
                self.running.wait(timeout=timeout_s)
            except subprocess.TimeoutExpired:
                self.kill()


class Relays:
    """Controls a test machine's fault-injecting TCP proxy through its standard input."""

    def __init__(self, wires: Wires, machine: str) -> None:
        self._wires, self._machine = wires, machine
        command = [*wires.inside(machine), sys.executable, "-m", "tests.chaos.relay"]
        self._running = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert self._running.stdout.readline() == "ready\n", "the relay did not start"
        wires.redirect(machine, on=True)
        wires.breaking(machine, on=True)  # existing connections would bypass the relay
        time.sleep(1.0)
        wires.breaking(machine, on=False)

    def configure(self, **settings: float) -> None:
        """Replace the fault-injecting proxy's settings."""
        self._running.stdin.write(json.dumps(settings) + "\n")
        self._running.stdin.flush()

    def end(self) -> None:
        """Stop redirecting connections and kill the fault-injecting proxy.

        This closes its connections.
        """
        self._wires.redirect(self._machine, on=False)
        self._running.kill()
        self._running.wait()


class Server:
    """A server machine of a chaos test, which runs a metadata node and a storage node."""

    def __init__(
        self, wires: Wires, name: str, base: Path, *, kind: str, program: tuple[str, ...]
    ) -> None:
        self.name = name
        self._wires = wires
        self.address = wires.address[name]
        self.kind = kind
        self.image = base / f"{name}.img"
        self.disk = base / name
        self.disk.mkdir()
        self.attached = threading.Lock()
        """Held while reading the disk, which cannot be unmounted meanwhile."""
        with self.image.open("wb") as file:
            file.truncate(IMAGE_BYTES)
        options = ("-E", "lazy_itable_init=1") if kind == "ext4" else ()
        sh(f"mkfs.{kind}", "-q", *options, self.image)
        # not `mount -o loop`, which queries all loop devices, including unrelated hung ones
        self.device = sh("losetup", "--find", "--show", self.image).strip()
        self._attach()
        self.processes = [
            Process(
                wires,
                name,
                base / f"{name}-{role}.log",
                *program,
                "serve",
                role,
                "--dir",
                self.disk / role,
            )
            for role in ("meta", "storage")
        ]

    def _attach(self) -> None:
        sh("mount", self.device, self.disk)

    def start(self) -> None:
        for process in self.processes:
            if not process.alive:
                process.start()

    def kill(self) -> None:
        """End a test server's metadata and storage processes as SIGKILL does."""
        for process in self.processes:
            process.signal(signal.SIGKILL)
        for process in self.processes:
            process.kill()

    def signal(self, number: int) -> None:
        for process in self.processes:
            process.signal(number)

    def cut_power(self) -> None:
        """Emulate a power loss: no further write reaches the disk, not even its journal."""
        for process in self.processes:
            process.expect_end()
        fd = os.open(self.disk, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, FS_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(fd)
        self.kill()
        for pid in self._wires.pids(self.name):  # the nodes' children
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        with self.attached:
            for _ in range(UNMOUNT_TRIES):  # busy until the children have exited
                sh("umount", self.disk, check=False)
                if str(self.disk) not in mounted(self.disk.parent):
                    break
                time.sleep(0.2)
            else:
                raise AssertionError(f"{self.disk} stays busy")
            # A copy of the mount in another mount namespace would keep the dead file system alive.
            self.disk.rmdir()
            self.disk.mkdir()
            self._attach()

    def fill(self, *, leave: int) -> None:
        """Fill the disk until only `leave` bytes are free."""
        free = os.statvfs(self.disk)
        count = free.f_bavail * free.f_frsize - leave
        with (self.disk / "filler").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, max(1, count))

    def unfill(self) -> None:
        (self.disk / "filler").unlink(missing_ok=True)


class Client:
    """A client machine of a chaos test, which runs one mount daemon.

    `life` identifies the current daemon incarnation.
    """

    def __init__(self, wires: Wires, name: str, base: Path, program: tuple[str, ...]) -> None:
        self.name = name
        self.program = program
        self.directory = base / f"{name}-client"
        self.mount = base / f"{name}-mnt"
        self.log = base / f"{name}-mount.log"
        self.mount.mkdir()
        self.number = 0
        self.ready = threading.Event()
        command = (*program, "mount", "--foreground", "--dir", self.directory, self.mount)
        self.process = Process(wires, name, self.log, *command)
        self._log_read = 0

    def sessions_expired(self) -> bool:
        """Return whether the daemon has logged a loss of leases since the last call."""
        if not self.log.exists():
            return False
        with self.log.open("rb") as log:
            log.seek(self._log_read)
            new = log.read()
        self._log_read += new.rfind(b"\n") + 1
        return b"session_expired" in new or b"leases_revoked" in new

    @property
    def life(self) -> str:
        return f"{self.name}.{self.number}"

    def start(self, seconds: float = 90.0) -> None:
        """Start the mount daemon and wait until the file system is mounted."""
        deadline = time.monotonic() + seconds
        self.number += 1
        self.process.start()
        while device_of(str(self.mount)) is None:  # accessing the mount itself might hang
            if time.monotonic() > deadline:
                raise AssertionError(f"{self.name} has not mounted: {self.log.read_text()[-2000:]}")
            if not self.process.alive:
                self.process.start()
            time.sleep(0.1)
        self.ready.set()

    def kill(self) -> None:
        """Kill the mount daemon with SIGKILL, invalidating all open files."""
        self.ready.clear()
        self.process.signal(signal.SIGKILL)
        # A thread sending a FUSE notification may wait for a page that a pending request holds, so
        # the process exits only once the connection is aborted.
        sh("umount", "-f", self.mount, check=False)
        self.process.kill()
        sh("umount", "-l", self.mount, check=False)
