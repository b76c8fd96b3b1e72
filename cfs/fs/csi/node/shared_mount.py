"""One host's part in the mount of one CFS volume.

Every host holds a copy of the mount's FUSE connection, and revives the mount in its own container
if the daemon and its keeper have died. The leading host also starts the mount when it is wanted,
takes it over from other hosts, and ends it when it is idle or its identity is obsolete. A host acts
only under the volume's lock, and never accesses the mount, which it might have to revive.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Protocol

import msgspec

from cfs.core.errors import CfsError, Unavailable
from cfs.fs.csi.node import binds
from cfs.fs.csi.node.credentials import Credentials
from cfs.fs.csi.node.state import Status, VolumeState
from cfs.fs.gateway.fuse import mount_table, user_table
from cfs.fs.gateway.fuse.kernel import group_writes, keeper
from cfs.fs.gateway.fuse.kernel.standby import Standby
from cfs.fs.gateway.unstored_query import give_up, query_unstored
from cfs.fs.node import processes
from cfs.net.log import LOG

HOST_VARIABLE = "CFS_CSI_HOST"
"""Names the host of a daemon, in the environment that its keeper and its successors inherit."""
TICK_S = 0.2
ABANDONED_S = 5.0
"""How long other hosts get to revive a mount, before a new one covers it and aborts it."""
ACTION_S = 200.0
"""The limit for starting a daemon, which may wait for its predecessor to store dirty data."""
RETRY_S, RETRY_MAX_S = 2.0, 60.0
GIVE_UP_S = 3.0
"""How long a daemon gets to exit once it has been told to discard its data."""


class MountHostOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `cfs serve csi-mounts`."""

    state: str
    node: str
    token_file: str
    standby: bool = False
    cache_size: str = ""
    ready_file: str = ""


class Host(Protocol):
    """The process that looks after a shared mount."""

    name: str
    settings: MountHostOptions

    def leads(self) -> bool:
        """Return whether this host should run the daemons."""

    def must_end(self, *, used: bool) -> bool:
        """Return whether a mount must end now, because no other host takes it over."""


class SharedMount:
    """Looks after one mount, in a thread of its own."""

    def __init__(self, host: Host, volume: VolumeState) -> None:
        self._host, self._volume = host, volume
        self._standby = Standby(volume.client, volume.mountpoint)
        self._environment = {
            **os.environ,
            HOST_VARIABLE: host.name,
            keeper.STANDBY_VARIABLE: "1",
            group_writes.VARIABLE: "1",
        }
        self._credentials = Credentials(volume, host.settings.token_file, host.settings.node)
        self._children: list[subprocess.Popen[bytes]] = []
        self._served_at = time.monotonic()
        self._retry_at, self._retry_s = 0.0, RETRY_S
        self._has_failed = False
        self.is_here = False
        """Whether the mount would be disturbed by the end of this host's container."""
        self.is_settled = False
        """Whether the mount needs no former host any more."""

    def run(self) -> None:
        """Look after the mount until it has ended and is not wanted."""
        with contextlib.closing(self._standby):
            while self._step():
                self._children = [child for child in self._children if child.poll() is None]

    def _step(self) -> bool:
        volume, standby = self._volume, self._standby
        standby.watch(TICK_S)
        pid = processes.running(volume.client) or (standby.pid if standby.has_keeper else 0)
        self.is_here = bool(pid) and self._owner(pid) == self._host.name
        if self._is_orphaned():
            self._attempt(self._revive)
            return True
        leads, wanted = self._host.leads(), volume.is_wanted()
        if pid or standby.has_keeper:
            self._served_at = time.monotonic()
            self._tend(leads=leads, wanted=wanted)
            return True
        self.is_settled = True
        is_abandoned = time.monotonic() > self._served_at + ABANDONED_S
        if leads and self._is_due() and (is_abandoned or not mount_table.stack(volume.mountpoint)):
            self._attempt(self._mount if wanted else self._unmount)
        return wanted or bool(leads and mount_table.stack(volume.mountpoint))

    def _tend(self, *, leads: bool, wanted: bool) -> None:
        """Take the next step for a mount that has a daemon, or a keeper that starts one."""
        volume, connection, credentials = self._volume, self._standby.connection, self._credentials
        if leads:
            credentials.watch()
        else:
            credentials.forget()
        self.is_settled = connection is not None and (self.is_here or not leads)
        if credentials.is_obsolete:
            if self._is_due():
                self._attempt(self._retire)
        elif self.is_here and (not wanted or self._host.must_end(used=volume.is_used())):
            self._attempt(self._end)
        elif self.is_here and connection is not None:
            volume.set_status(Status(device=connection.number.decode(), error=credentials.problem))
        elif leads and credentials.is_checked and connection is not None and self._is_due():
            self._attempt(self._take_over)

    def _is_orphaned(self) -> bool:
        standby = self._standby
        held = standby.connection is not None and not standby.has_keeper
        return held and not processes.alive(standby.pid)

    def _is_due(self) -> bool:
        return time.monotonic() >= self._retry_at

    def _owner(self, pid: int) -> str:
        return processes.environment_of(pid).get(HOST_VARIABLE, "")

    def _attempt(self, action: Callable[[], None]) -> None:
        """Run an action unless another host is acting; delay the next one if it fails."""
        with self._volume.lock() as locked:
            if not locked:
                return
            self.is_here = True
            try:
                action()
            except (CfsError, OSError) as error:
                LOG.error("mount_action_failed", volume=self._volume.name, error=str(error))
                self._retry_at = time.monotonic() + self._retry_s
                self._retry_s = min(RETRY_MAX_S, 2 * self._retry_s)
            else:
                self._retry_s = RETRY_S

    def _revive(self) -> None:
        self._standby.watch(0)  # another host may have been faster
        if not self._is_orphaned():
            return
        LOG.warning("mount_revived", volume=self._volume.name, dead=self._standby.pid)
        try:
            child = self._standby.revive(self._environment)
            self._await(child, lambda: self._standby.has_keeper)
        except (CfsError, OSError):
            self._standby.release()
            raise

    def _take_over(self) -> None:
        if processes.running(self._volume.client) == self._standby.pid:  # not during a revival
            self._start_daemon("--take-over")
            LOG.info("mount_taken_over", volume=self._volume.name)

    def _mount(self) -> None:
        volume = self._volume
        if processes.running(volume.client):
            return
        volume.set_status(Status())
        try:
            self._credentials.provide(has_failed=self._has_failed)
            if not mount_table.stack(volume.mountpoint):
                volume.mountpoint.mkdir(exist_ok=True)
            self._has_failed = True
            self._start_daemon()
            self._has_failed = False
        except (CfsError, OSError) as error:
            volume.set_status(Status(error=str(error)))
            raise
        LOG.info("mount_started", volume=volume.name)

    def _start_daemon(self, *options: str) -> None:
        volume, standby = self._volume, self._standby
        if size := self._host.settings.cache_size:
            options += ("--cache-dir", str(volume.cache), "--cache-size", size)
        paths = ("--dir", str(volume.client), str(volume.mountpoint))
        words = ("mount", "--foreground", "--no-control", *options, *paths)
        child = subprocess.Popen(  # noqa: S603 - our own program
            [sys.executable, "-P", "-m", keeper.MODULE, *words],
            cwd="/",
            env=self._environment,
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
        self._await(child, lambda: standby.pid == child.pid)

    def _await(self, child: subprocess.Popen[bytes], is_done: Callable[[], bool]) -> None:
        self._children.append(child)
        deadline = time.monotonic() + ACTION_S
        while not is_done():
            if child.poll() is not None:
                reason = processes.failure(self._volume.client) or "see the mount pod's log"
                raise Unavailable(f"the mount daemon has exited: {reason}")
            if time.monotonic() > deadline:
                child.kill()
                raise Unavailable(f"the mount daemon has not started within {ACTION_S:.0f} s")
            self._standby.watch(keeper.POLL_S)

    def _end(self) -> None:
        """Stop the daemon, which stores all data first."""
        volume = self._volume
        # The plugin adds its record before it reads the status, so one of the two sees the other.
        volume.set_status(Status())
        pid, used = processes.running(volume.client), volume.is_used()
        if pid is None or (used and not self._host.must_end(used=True)):
            return
        LOG.info("mount_ends", volume=volume.name, used=used)
        os.kill(pid, signal.SIGTERM)
        if not self._await_exit(pid, ACTION_S):
            raise Unavailable("the mount daemon cannot store its data; see 'cfs status'")
        self._unmount()

    def _retire(self) -> None:
        """End the mount of an obsolete identity, although pods may use it.

        The daemon stores its data if its cluster lets it. Otherwise it saves a local copy.
        """
        volume = self._volume
        if not volume.successor.exists():  # another host has been faster
            self._credentials.forget()
            return
        volume.set_status(Status())
        pid = processes.running(volume.client) or self._standby.pid
        LOG.warning("mount_replaced", volume=volume.name, used=volume.is_used())
        _signal(pid, signal.SIGTERM)
        deadline = time.monotonic() + ACTION_S
        while processes.alive(pid) and time.monotonic() < deadline:
            if (report := query_unstored(volume.client)) is not None and report.cause:
                break
            self._standby.watch(TICK_S)
        if processes.alive(pid):
            give_up(volume.client)
            self._await_exit(pid, GIVE_UP_S)
        for _ in mount_table.stack(volume.mountpoint):
            binds.unmount(volume.mountpoint, abort=True)  # so that no keeper revives it
        _signal(pid, signal.SIGKILL)
        self._await_exit(pid, GIVE_UP_S)
        self._unmount()

    def _await_exit(self, pid: int, timeout_s: float) -> bool:
        deadline = time.monotonic() + timeout_s
        while processes.alive(pid) and time.monotonic() < deadline:
            self._standby.watch(TICK_S)
        return not processes.alive(pid)

    def _unmount(self) -> None:
        if not processes.running(self._volume.client):
            self._volume.set_status(Status())
            for _ in mount_table.stack(self._volume.mountpoint):
                binds.unmount(self._volume.mountpoint)
            user_table.forget(str(self._volume.mountpoint))


def _signal(pid: int, number: int) -> None:
    if processes.alive(pid):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
