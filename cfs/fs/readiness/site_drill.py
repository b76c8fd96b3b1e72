"""Measures the replication lag under load, then fails over to the secondary site and back.

Both failovers are planned ones, so nothing is lost. The RPO is what a disaster at the worst moment
would have lost: the longest time that an acknowledged file took to appear at the secondary. The RTO
runs from the failover request to the first durable write at the promoted site. Once a failover has
been requested, the drill restores the original roles even if it fails or is cancelled.
"""

from __future__ import annotations

import errno
from pathlib import Path

import trio

from cfs.core.api import admin
from cfs.core.api.cluster import Role
from cfs.core.errors import CfsError, DeadlineExceeded, Refused
from cfs.fs.api.asynchronous import connect_async
from cfs.fs.client.files import Files
from cfs.fs.node.process import Process
from cfs.fs.readiness import drill
from cfs.fs.readiness.drill import Announce, Outcome
from cfs.fs.readiness.probe import Probe, is_intact, open_probe
from cfs.fs.root.sites.failover import TAKE_S
from cfs.net.retry import retry
from cfs.net.tasks import open_tasks

WRITE_EVERY_S = 0.5
REPLICATION_S = 600.0
"""How long a file may take to reach the secondary before the drill gives up."""
WRITABLE_S = 120.0
"""How long a client may take to notice that its site was promoted."""


async def check_safety(process: Process, peer: Path) -> admin.SiteStatusReply:
    """Raise Refused unless a site failover drill is safe to run.

    Both sites must be healthy, and `peer` must be a client of the secondary.
    """
    await drill.require_stable(process)
    site = await drill.administer(process, admin.SiteStatus())
    if not site.peer:
        raise Refused(f"{site.name} has no secondary site: add one with cfs site invite")
    if site.paused or site.full or site.behind_ms is None:
        raise Refused(f"{site.peer} is not replicating: see cfs site status")
    remote = Process(peer)
    if remote.view.map.name != site.peer or remote.member.role not in (Role.CLIENT, Role.ADMIN):
        raise Refused(f"{peer} is not a client of {site.peer}: join one there, and use --peer")
    async with open_tasks() as tasks:
        await tasks.start(remote.pool.run)
        status = await drill.fetch_status(remote)
        tasks.cancel_scope.cancel()
    if status.health != "ok" or status.map.follows != site.name:
        raise Refused(f"{site.peer} is not a healthy secondary: see cfs status there")
    return site


async def run(process: Process, peer: Path, observe_s: int, announce: Announce) -> Outcome:
    """Run the drill that fails over to the secondary site and back. Raises CfsError.

    `peer` is the directory of a client of the secondary.
    """
    directory = process.directory
    async with open_probe(directory, announce) as probe:
        async with connect_async(directory) as here, connect_async(peer) as there:
            announce(f"measuring the replication lag for {observe_s} s")
            rpo_s = await _measure_lag(probe, here.files, there.files, observe_s)
            site = await check_safety(process, peer)
            await probe.write(here.files)  # the failover itself has to carry this one over
            try:
                announce(f"failing over to {site.peer}")
                rto_s = await _fail_over(process, site.peer, probe, there.files)
                announce(f"verifying {len(probe.writes)} files at {site.peer}")
                lost = {site.peer: await probe.find_lost(peer)}
            finally:
                announce(f"failing back to {site.name}")
                failback_s = await _fail_back(process, site.name, probe, here.files)
        announce(f"verifying {len(probe.writes)} files at {site.name}")
        lost[site.name] = await probe.find_lost(directory)
    return Outcome(
        target=site.peer,
        rpo_s=rpo_s,
        rto_s=rto_s,
        verified=len(set(probe.writes).difference(*lost.values())),
        details={"failback_s": failback_s},
        failures=tuple(
            f"{len(writes)} acknowledged files are missing or damaged at {name}"
            for name, writes in lost.items()
            if writes
        ),
    )


async def _measure_lag(probe: Probe, primary: Files, secondary: Files, observe_s: int) -> float:
    """Write for `observe_s` seconds, and return the longest time that a file took to replicate."""
    count = max(1, round(observe_s / WRITE_EVERY_S))
    written = trio.Semaphore(0)

    async def write_all() -> None:
        for _ in range(count):
            await probe.write(primary)
            written.release()
            await trio.sleep(WRITE_EVERY_S)

    longest_s = 0.0
    async with open_tasks() as tasks:
        tasks.start_soon(write_all)
        for index in range(count):
            await written.acquire()
            write = probe.writes[index]
            while not await is_intact(secondary, write):
                if trio.current_time() - write.at > REPLICATION_S:
                    raise DeadlineExceeded(
                        f"a file was not replicated within {REPLICATION_S:g} s, so no failover was "
                        "started: see cfs site status"
                    )
                await trio.sleep(drill.POLL_S)
            longest_s = max(longest_s, trio.current_time() - write.at)
    return longest_s


async def _fail_over(process: Process, site: str, probe: Probe, files: Files) -> float:
    """Promote a site, and return the seconds until its client `files` has written a file.

    Cancellation is deferred: the cluster would complete the failover anyway, possibly after the
    request that is meant to undo it.
    """
    began = trio.current_time()
    with trio.CancelScope(shield=True):
        await drill.administer(process, admin.SiteFailover(site=site), TAKE_S)
    await retry(
        lambda: probe.write(files),
        pause_s=drill.POLL_S,
        deadline=trio.current_time() + WRITABLE_S,
        when=lambda error: error.errno == errno.EROFS,
    )
    return trio.current_time() - began


async def _fail_back(process: Process, site: str, probe: Probe, files: Files) -> float:
    try:
        return await _fail_over(process, site, probe, files)
    except CfsError as error:
        raise Refused(
            f"{site} may still be read-only ({error}): run cfs failover {site}"
        ) from error
