"""Keeps a bind-mounted file alive after it has lost its last name, as if it were open.

A container that is given one file keeps that inode when an editor replaces the name. The kernel
sends no request for a bind mount, so the daemon reads the mount tables of all namespaces that it
can see. It does so more often than a shard deletes a removed inode (`LINGER_S`).
"""

from __future__ import annotations

import errno
import os
import stat
import subprocess
import sys

import trio

from cfs.core.errors import CfsError, suppress_errno
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SNAPSHOT_BIT, inode_of
from cfs.fs.gateway.fuse.mount_table import Mount, bind_mounts
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically

POLL_S = 1.0
STAT_S = 10.0
"""The limit for examining new bind mounts, whose paths may lead through a hung file system."""
_STAT = """
import os, sys
for path in sys.stdin.buffer.read().split(b"\\0"):
    try:
        found = os.lstat(path)
        print(f"{os.major(found.st_dev)}:{os.minor(found.st_dev)}", found.st_mode, found.st_ino)
    except OSError:
        print("- 0 0")
"""
"""Runs in a child, because a daemon never calls its own mount (`attachment.call_own_mount`)."""


class BoundFiles:
    """The files of one mount that are bind-mounted somewhere on this machine."""

    def __init__(self, files: Files, device: str) -> None:
        self._files = files
        self._device = device
        self._inodes: dict[Mount, int] = {}
        """The inode of each bind mount, or 0 if that is no live file."""
        self._unbound: dict[int, trio.Event] = {}
        """For each pinned file, the event that releases it."""

    async def run(self) -> None:
        """Follow the machine's bind mounts until cancelled."""
        await run_periodically(self._check, POLL_S, wait_first=True)

    async def _check(self) -> None:
        try:
            paths = await trio.to_thread.run_sync(bind_mounts, self._device, abandon_on_cancel=True)
            known = {mount: ino for mount, ino in self._inodes.items() if mount in paths}
            if new := {mount: path for mount, path in paths.items() if mount not in known}:
                known |= await self._examine(new)
            self._inodes = known
            await self._pin(set(known.values()) - {0})
        except (OSError, subprocess.SubprocessError, trio.TooSlowError, CfsError) as error:
            LOG.debug("bind_mounts_not_checked", error=str(error))

    async def _examine(self, paths: dict[Mount, bytes]) -> dict[Mount, int]:
        with trio.fail_after(STAT_S):
            child = await trio.run_process(
                [sys.executable, "-I", "-S", "-c", _STAT],
                stdin=b"\0".join(paths.values()),
                capture_stdout=True,
                start_new_session=True,
            )
        inodes = {}
        for mount, line in zip(paths, os.fsdecode(child.stdout).splitlines(), strict=True):
            device, mode, number = line.split()
            is_file = device == self._device and stat.S_ISREG(int(mode))
            inodes[mount] = ino if is_file and (ino := inode_of(int(number))) < SNAPSHOT_BIT else 0
        return inodes

    async def _pin(self, bound: set[int]) -> None:
        for ino in self._unbound.keys() - bound:
            self._unbound.pop(ino).set()
        for ino in bound - self._unbound.keys():
            unbound = trio.Event()
            with suppress_errno(errno.ENOENT):
                await self._files.keep_until(ino, unbound.wait)
            self._unbound[ino] = unbound
