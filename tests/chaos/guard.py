"""A guard process that cleans up after a chaos test run, however the run ended.

    python -m tests.chaos.guard PREFIX DIRECTORY

The guard waits for EOF on its standard input, which the run closes when it finishes, or the kernel
when the run is killed. It then kills every process in the namespaces that begin with PREFIX,
unmounts everything below DIRECTORY, detaches the loop devices backed by files there, and removes
the namespaces and the directory.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Self

from cfs.fs.gateway.fuse.attachment import abort, device_of
from tests.chaos.wires import sh

TIMEOUT_S = 60.0


class Guard:
    """Starts the process that cleans up after a chaos test, and triggers it on exit."""

    def __init__(self, prefix: str, directory: Path) -> None:
        command = [sys.executable, "-m", "tests.chaos.guard", prefix, str(directory)]
        self._running = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Make the cleanup process remove a chaos test's resources, and assert that it succeeds."""
        self._running.stdin.close()
        assert self._running.wait(timeout=TIMEOUT_S) == 0, "the guard could not remove everything"


def sweep(prefix: str, directory: Path) -> None:
    """Remove all resources of a chaos test run; raises AssertionError if some remain."""
    deadline = time.monotonic() + TIMEOUT_S / 2
    while left := _sweep_once(prefix, directory):
        assert time.monotonic() < deadline, f"left: {left}"
        time.sleep(0.1)


def _sweep_once(prefix: str, directory: Path) -> list[str]:
    """Try once to remove a chaos test's leftover resources; return those that were found."""
    namespaces = [s for s in sh("ip", "netns", "list").split() if s.startswith(prefix)]
    pids = [
        pid
        for namespace in namespaces
        for pid in sh("ip", "netns", "pids", namespace, check=False).split()
    ]
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)
    mounts = mounted(directory)
    for mount_point in reversed(mounts):
        abort(device_of(mount_point))  # a daemon with a request in flight exits only then
        sh("umount", "-l", mount_point, check=False)
    loops = loops_on(directory)
    if not pids and not mounts:
        for device in loops:
            sh("losetup", "--detach", device, check=False)
        for namespace in namespaces:
            sh("ip", "netns", "del", namespace, check=False)
        shutil.rmtree(directory, ignore_errors=True)
    return [*namespaces, *pids, *mounts, *loops]


def loops_on(directory: Path) -> list[str]:
    """Return the loop devices backed by files below a directory."""
    return [
        f"/dev/{name.parts[3]}"
        for name in Path("/sys/block").glob("loop*/loop/backing_file")
        if name.read_text().startswith(f"{directory}/")
    ]


def mounted(directory: Path) -> list[str]:
    """Return the mount points below a directory, in mount order."""
    lines = Path("/proc/self/mountinfo").read_text().splitlines()
    return [p for line in lines if (p := line.split(" ")[4]).startswith(f"{directory}/")]


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    sys.stdin.read()
    sweep(sys.argv[1], Path(sys.argv[2]))
