"""Reports and releases the hold after a metadata restore; see `cfs.core.root.restore_hold`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.errors import Refused
from cfs.core.root import commands, records, restore_hold, sites
from cfs.core.root.records import JobState
from cfs.core.root.restore_hold import RELEASE
from cfs.fs.root.cluster import kinds
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica


class RestoreHold:
    """The root leader's side of the hold."""

    def __init__(self, replica: RootReplica, heard_epoch: Callable[[], int]) -> None:
        """`heard_epoch` returns the newest epoch of the cluster map that any node reports."""
        self._replica = replica
        self._heard_epoch = heard_epoch
        self.kind = JobKind(
            name=restore_hold.KIND, run=_run, check=_refuse, check_control=_refuse, unit="entries"
        )
        self.table: Table = {admin.RestoreRelease: self._release}

    def problems(self) -> tuple[Problem, ...]:
        """Report the hold, and what its release would destroy."""
        state = self._replica.state
        if not restore_hold.is_held(state):
            return ()
        if self._heard_epoch() > records.get_counters(state).epoch:
            message = (
                "storage nodes still follow an earlier restore, which ran under a later clock: "
                "abort this restore, and repeat it with --map-from and the map of such a node"
            )
            return (Problem(kinds.RESTORE_HELD, message),)
        site = sites.read_site(state)
        waiting, copies = "pruning and all other deletions", "backups"
        if site is not None and site.role == sites.SiteRole.WRITES:
            waiting, copies = f"replication to {site.peer}, {waiting}", f"{site.peer} or backups"
        message = (
            f"the metadata was restored, so {waiting} wait, and no space is freed: save any newer "
            f"files from {copies}, then run {RELEASE}"
        )
        return (Problem(kinds.RESTORE_HELD, message),)

    async def _release(self, _request: admin.RestoreRelease, _by: str) -> admin.Released:
        return admin.Released(released=await release(self._replica))


async def release(replica: RootReplica) -> bool:
    """End the hold durably; return whether there was one."""
    hold = restore_hold.read(replica.state)
    if hold is None:
        return False
    number, now_ms = hold.number, replica.now_ms()
    if replica.require().level >= levels.RESTORE_HOLD:
        await replica.propose(commands.ReleaseHold(number=number, now_ms=now_ms))
    else:
        cancel = commands.ControlJob(number=number, now_ms=now_ms, state=JobState.CANCELLED)
        await replica.propose(cancel)
    return True


def _refuse(*_arguments: object) -> NoReturn:
    raise Refused(f"only a restore starts a {restore_hold.KIND} job, and only {RELEASE} ends it")


async def _run(_job: Job, _context: JobContext) -> dict[str, Any]:
    """Stop again, still holding, if a leader of an older release has let the job resume."""
    _refuse()
