"""Checks the integrity of an LMDB environment in a subprocess, which damage may crash.

LMDB trusts its pages, so a corrupt one can kill the reading process. After an unclean shutdown the
whole environment is therefore checked (`IntegrityCheck`): every value against its checksum, and the
used plus free pages against the total.

There is no timeout, so a slow disk or a large database is never reported as damaged. 64 GB (about
40 million small files) take ten minutes from memory, an hour or more from a cold SSD, and a day
from a hard disk. So startup waits only `STARTUP_WAIT_S`, which is usually enough, and uses the
environment while the check continues. The check uses many short transactions, so that it does not
delay page reuse.

Progress (boot id and last key) is saved in the file `examined`, so a process that keeps crashing
gets closer to the damage with each start. After a reboot the check starts over, because pages that
were intact in memory may be corrupt on disk.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import lmdb
from crc32c import crc32c

from cfs.fs.kv.pages import miscount_of

STARTUP_WAIT_S = 10.0
"""How long startup waits for the integrity check: enough for about 1 GB from memory."""
SLICE_S = 0.5
"""How long the LMDB integrity check keeps one read transaction open, blocking page reuse."""
PROGRESS = "examined"
_BOOT = Path("/proc/sys/kernel/random/boot_id")
_CRC_BYTES = 4
_MAP_BYTES = 1 << 40
"""The room in the integrity check's map for what is written meanwhile.

It takes address space only.
"""
_GROWTH_BYTES = 1 << 28
"""The room for growth in a smaller map. If the file outgrows it, the check has no result."""
_NICE = 10
_EXIT_DAMAGED = 3
"""The exit code with which the LMDB integrity check subprocess reports damage."""
_CRASH_SIGNALS = frozenset(
    {signal.SIGBUS, signal.SIGSEGV, signal.SIGABRT, signal.SIGFPE, signal.SIGILL}
)


class IntegrityCheck:
    """A running integrity check of the LMDB environment at `path`."""

    def __init__(self, path: Path) -> None:
        self._progress = path / PROGRESS
        command = [sys.executable, "-m", "cfs.fs.kv.examine", str(path)]
        self._process = subprocess.Popen(  # noqa: S603 - this module, by this interpreter
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._output = ""
        self._ended = False
        self._thread: threading.Thread | None = None
        self.complete = False
        """Whether the LMDB integrity check finished without finding damage."""

    def wait(self, limit_s: float | None = None) -> str | None:
        """Wait for the LMDB integrity check; return the damage found, or "" if there is none.

        Returns None if the check was interrupted or is still running after `limit_s`.
        """
        if not self._ended:
            try:
                self._output, _ = self._process.communicate(timeout=limit_s)
            except subprocess.TimeoutExpired:
                return None
            self._ended = True
        code = self._process.returncode
        self.complete = not code
        if not code:
            return ""
        if (
            code != _EXIT_DAMAGED and -code not in _CRASH_SIGNALS
        ):  # stopped or out of memory: no result
            return None
        self._progress.unlink(missing_ok=True)
        if code < 0:
            return f"reading it crashes with {signal.Signals(-code).name}"
        return self._output.strip().rpartition("\n")[2]

    @property
    def had_bus_error(self) -> bool:
        """Whether the check has ended with SIGBUS, which a full disk can cause as well."""
        return self._process.returncode == -signal.SIGBUS

    def continue_in_background(self, on_damage: Callable[[str], None]) -> None:
        """Await the LMDB integrity check in a thread, and report any damage to a callback."""

        def work() -> None:
            if damage := self.wait():
                on_damage(damage)

        self._thread = threading.Thread(target=work, name="examination", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop the LMDB integrity check; the next one resumes from its saved progress."""
        self._process.kill()
        if self._thread is not None:
            self._thread.join()
        else:
            self.wait()


def examine(path: Path) -> str:
    """Check an LMDB database's integrity; describe its damage, or return "" if it is intact.

    Blocks.
    """
    return IntegrityCheck(path).wait() or ""


def damage_of(path: Path, parent: int = 0) -> str:
    """Check an LMDB database in this process, which damage may crash; return the first fault.

    Other processes may use the environment meanwhile. Stops early if process `parent` exits.
    Raises LMDB's error if memory or the map is too small.
    """
    boot = _BOOT.read_text().strip() if _BOOT.exists() else ""
    progress = path / PROGRESS
    after: bytes | None = _read_progress(progress, boot)
    began = time.monotonic()
    niced = False
    try:
        with _open(path) as env:
            with env.begin():
                if damage := miscount_of(path / "data.mdb"):
                    return damage
            while after is not None and (not parent or os.getppid() == parent):
                with env.begin(buffers=True) as txn:
                    damage, after = _damage_after(txn, after)
                if damage:
                    return damage
                if after is not None:
                    with suppress(OSError):  # on a full disk the next check starts over
                        progress.write_text(f"{boot} {after.hex()}\n")
                if not niced and time.monotonic() - began > STARTUP_WAIT_S:
                    niced = bool(os.nice(_NICE))
            if after is None:
                progress.unlink(missing_ok=True)
    except (lmdb.MemoryError, lmdb.MapResizedError):
        raise  # this process lacks memory, which says nothing about the file
    except lmdb.Error as error:
        return str(error)
    return ""


def _open(path: Path) -> lmdb.Environment:
    """Open an environment for reading, with a small map where address space is limited."""
    size = (path / "data.mdb").stat().st_size
    try:
        return lmdb.open(str(path), readonly=True, map_size=size + _MAP_BYTES, max_readers=1024)
    except lmdb.MemoryError:
        return lmdb.open(str(path), readonly=True, map_size=size + _GROWTH_BYTES, max_readers=1024)


def _damage_after(txn: lmdb.Transaction, after: bytes) -> tuple[str, bytes | None]:
    """Verify the checksums of LMDB values from a given key on, for a limited time.

    Returns any fault and the next key (None at the end).
    """
    until = time.monotonic() + SLICE_S
    with txn.cursor() as cursor:
        if not (cursor.set_range(after) if after else cursor.first()):
            return "", None
        for count, (key, stored) in enumerate(cursor):
            value = stored[_CRC_BYTES:]
            crc = int.from_bytes(stored[:_CRC_BYTES], "little")
            if crc != crc32c(value, crc32c(key, len(key))):
                return f"the value of key {bytes(key).hex()} fails its checksum", None
            if count % 256 == 255 and time.monotonic() > until:
                return "", bytes(key)
    return "", None


def _read_progress(progress: Path, boot: str) -> bytes:
    with suppress(OSError, ValueError):
        saved_boot, _, key = progress.read_text().strip().partition(" ")
        if boot and saved_boot == boot:
            return bytes.fromhex(key)
    return b""


if __name__ == "__main__":
    fault = damage_of(Path(sys.argv[1]), os.getppid())
    if fault:
        sys.stdout.write(fault + "\n")
        sys.exit(_EXIT_DAMAGED)
