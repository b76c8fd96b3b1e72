"""The main loop of `cfs serve upgrade`: poll the root Raft leader, and follow its orders.

The agent keeps running the old version throughout a trial, so a rollback never depends on the code
that is on trial. Once another version is installed it exits, and systemd starts that one. It may be
killed at any time (`trial`).
"""

from __future__ import annotations

import fcntl
import os
from functools import partial
from pathlib import Path

import trio

from cfs.core.api.rollout import BUSY_POLL_S, IDLE_POLL_S, SETTLED, Order, Report, State
from cfs.core.errors import CfsError, Refused
from cfs.fs.disk.whole import RealStateFile, make_directory
from cfs.fs.node import logs
from cfs.fs.node.configuration import LogSection
from cfs.fs.node.version import VERSION
from cfs.fs.upgrade.mounts import Mounts
from cfs.fs.upgrade.packages import KEY, VERSIONS, Packages
from cfs.fs.upgrade.relay import Relay
from cfs.fs.upgrade.services import Services
from cfs.fs.upgrade.trial import Trial
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.tasks import open_tasks

STATE_DIRECTORY = Path("/var/lib/cfs-upgrade")
WATCH_S = 2.0
"""The interval between health checks of the processes that run an uncommitted upgrade."""


def serve(base: Path) -> None:
    """Run this machine's upgrade agent until another release is installed.

    It manages the cluster members whose directories are in `base`.
    """
    if os.geteuid() != 0 or not (VERSIONS / "current").is_symlink():
        raise Refused(
            "the upgrade agent needs root and the Debian package or the RPM; install it and "
            f"{KEY}, then run systemctl enable --now cfs-upgrade"
        )
    make_directory(STATE_DIRECTORY)
    with (STATE_DIRECTORY / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Refused("an upgrade agent is running; see systemctl status cfs-upgrade") from None
        logs.configure(LogSection())
        LOG.info("process_start", role="upgrade", version=VERSION)
        packages = Packages(STATE_DIRECTORY / "download")
        file = RealStateFile(STATE_DIRECTORY / "state.json")
        trial = Trial(file, packages, Services(), Mounts())
        trio.run(_Agent(Relay(base), packages, trial).run)


class _Agent:
    """A machine's upgrade agent, which polls for instructions and carries them out.

    The two run in separate tasks, so that a slow restart does not delay reports.
    """

    def __init__(self, relay: Relay, packages: Packages, trial: Trial) -> None:
        self._relay = relay
        self._packages = packages
        self._trial = trial
        self._order = Order()
        self._silent_since = 0.0

    async def run(self) -> None:
        self._silent_since = trio.current_time()
        repeat = partial(run_periodically, tolerate=(CfsError, OSError))
        async with open_tasks() as tasks:
            tasks.start_soon(
                partial(repeat, self._poll, self._poll_s, failure_event="upgrade_poll_failed")
            )
            work = partial(self._work, tasks.cancel_scope)
            await repeat(work, self._work_s, failure_event="upgrade_step_failed", retry_s=WATCH_S)

    def _poll_s(self) -> float:
        return IDLE_POLL_S if self._order.goal == State.IDLE else BUSY_POLL_S

    def _work_s(self) -> float:
        return WATCH_S if self._trial.record.state == State.ACTIVE else BUSY_POLL_S

    async def _poll(self) -> None:
        record = self._trial.reported
        report = Report(
            version=self._packages.current(),
            rollout=record.rollout,
            state=record.state,
            error=record.error,
            forced=record.forced,
        )
        self._order = await self._relay.exchange(report)
        self._silent_since = trio.current_time()

    async def _work(self, running: trio.CancelScope) -> None:
        before = self._trial.record.state
        silent_s = trio.current_time() - self._silent_since
        await trio.to_thread.run_sync(self._trial.step, self._order, silent_s)
        if before == State.ACTIVATING:  # the only metadata node may have been restarting
            self._silent_since = trio.current_time()
        if self._trial.record.state in SETTLED and self._packages.current() != VERSION:
            LOG.info("process_stop", role="upgrade", successor=self._packages.current())
            running.cancel()
