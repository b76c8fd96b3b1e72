"""The guard: a process that takes away all that a run made, however the run ended.

    python -m tests.chaos.guard PREFIX DIRECTORY

It waits for the end of its standard input, which the run holds: closed when the run is over, or by
the kernel when the run was killed. Then it ends every process in the namespaces that begin with
PREFIX, unmounts what is mounted below DIRECTORY, frees the loop devices on files there, and removes
both.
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

PATIENCE_S = 60.0


class Guard:
    """The run's end of it."""

    def __init__(self, prefix: str, directory: Path) -> None:
        words = [sys.executable, "-m", "tests.chaos.guard", prefix, str(directory)]
        self._running = subprocess.Popen(words, stdin=subprocess.PIPE, start_new_session=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Have everything taken away, and see that it is."""
        self._running.stdin.close()
        assert self._running.wait(timeout=PATIENCE_S) == 0, "the guard could not remove everything"


def sweep(prefix: str, directory: Path) -> None:
    """Take everything away; raises AssertionError when something stays."""
    deadline = time.monotonic() + PATIENCE_S / 2
    while left := _once(prefix, directory):
        assert time.monotonic() < deadline, f"left: {left}"
        time.sleep(0.1)


def _once(prefix: str, directory: Path) -> list[str]:
    """Do what can be done now; give what there was to do."""
    spaces = [s for s in sh("ip", "netns", "list").split() if s.startswith(prefix)]
    pids = [
        pid for space in spaces for pid in sh("ip", "netns", "pids", space, check=False).split()
    ]
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)
    mounts = mounted(directory)
    for place in reversed(mounts):
        abort(device_of(place))  # a daemon in the middle of a request ends only then
        sh("umount", "-l", place, check=False)
    loops = loops_on(directory)
    if not pids and not mounts:
        for device in loops:
            sh("losetup", "--detach", device, check=False)
        for space in spaces:
            sh("ip", "netns", "del", space, check=False)
        shutil.rmtree(directory, ignore_errors=True)
    return [*spaces, *pids, *mounts, *loops]


def loops_on(directory: Path) -> list[str]:
    """Give the loop devices whose files lie below a directory."""
    return [f"/dev/{name.parts[3]}" for name in Path("/sys/block").glob("loop*/loop/backing_file")
            if name.read_text().startswith(f"{directory}/")]  # fmt: skip


def mounted(directory: Path) -> list[str]:
    """Give the mount points below a directory, in the order they were made."""
    lines = Path("/proc/self/mountinfo").read_text().splitlines()
    return [p for line in lines if (p := line.split(" ")[4]).startswith(f"{directory}/")]


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    sys.stdin.read()
    sweep(sys.argv[1], Path(sys.argv[2]))
