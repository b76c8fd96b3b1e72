"""`cfs admin upgrade`: run a canary upgrade, show its progress, and raise the feature level."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands import jobs
from cfs.cli.commands.jobs import ADMIN, Detach, Directory
from cfs.cli.output.report import Events, Json, report
from cfs.cli.waiting import poll_while
from cfs.core.api import admin
from cfs.fs.display.escaping import one_line
from cfs.fs.node.quantity import parse_duration
from cfs.fs.root.runtime.jobs.progress import progress_text

app = typer.Typer(help="Start, check and finish a rolling upgrade.", no_args_is_help=True)

STARTING_S = 15.0
"""How long to wait for offline nodes, which may have just been restarted."""
ADOPT_S = 30.0
PLAN_S = 45.0
"""The timeout of planning, for which a new root leader first waits to hear from all agents."""
KIND = "upgrade"
RELEASES = "/var/cache/cfs/releases"
AllowDegraded = Annotated[
    bool,
    typer.Option("--allow-degraded", help="Tolerate existing problems that leave restarts safe."),
]


@app.command()
def start(
    version: Annotated[str, typer.Argument(help="The version to install, such as 1.4.0.")],
    *,
    source: Annotated[
        str | None,
        typer.Option(
            "--from",
            help="Directory or HTTP(S) URL from which every machine reads the release. "
            f"Default: {RELEASES}/VERSION.",
        ),
    ] = None,
    canary: Annotated[
        str, typer.Option(help="The machine that goes first, as --dry-run names it.")
    ] = "",
    soak: Annotated[str, typer.Option(help="How long to watch the canary.")] = "10m",
    wave_soak: Annotated[str, typer.Option(help="How long to watch each later wave.")] = "1m",
    timeout: Annotated[
        str, typer.Option(help="Time limit of each step, such as a download or a restart.")
    ] = "10m",
    max_slowdown: Annotated[
        float, typer.Option(help="Roll back if latency grows by more than this factor.")
    ] = 3.0,
    allow_downtime: Annotated[
        bool,
        typer.Option("--allow-downtime", help="Also restart machines that have no redundancy."),
    ] = False,
    allow_degraded: AllowDegraded = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the waves.")] = False,
    detach: Detach = False,
    directory: Directory = ADMIN,
    as_json: Events = False,
) -> None:
    """Upgrade every machine, starting with one canary.

    Each machine verifies the release against its own /etc/cfs/release.pub. The canary restarts
    first, and its health, errors, latency and restarts are watched. The others follow, one failure
    domain at a time. A failed check rolls every machine back, and the command exits with 1. The
    upgrade is a job, so Ctrl-C leaves it running. It does not raise the feature level.
    """
    spec = {
        "version": version,
        "source": f"{RELEASES}/{version}" if source is None else source,
        "canary": canary,
        "soak_s": parse_duration(soak),
        "wave_soak_s": parse_duration(wave_soak),
        "timeout_s": parse_duration(timeout),
        "max_slowdown": max_slowdown,
        "allow_downtime": allow_downtime,
    }
    if allow_degraded:  # an older leader refuses the key
        spec["allow_degraded"] = True
    job = jobs.unfinished(directory, KIND)
    if job is not None and job.spec == spec and not dry_run:
        jobs.ensure_running(directory, job, None)
        number = job.id
    else:
        waves = call_admin(directory, admin.UpgradePlan(spec=spec), timeout_s=PLAN_S).waves
        lines = (
            f"{f'wave {n}' if n else 'canary'}: {one_line(', '.join(machines))}"
            for n, machines in enumerate(waves)
        )
        report("planned", "\n".join(lines), as_json=as_json, version=version, waves=waves)
        if dry_run:
            return
        if job is not None:  # it was rolled back, or planning would have been refused
            call_admin(directory, admin.JobControl(id=job.id, action="cancel"))
        number = call_admin(directory, admin.JobStart(kind=KIND, spec=spec)).id
    jobs.show_started(directory, number, as_json=as_json, detach=detach, summary=_summary)


@app.command()
def abort(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Roll back the canary upgrade that is in progress.

    Returns once the rollback has begun. The machines go back one wave at a time.
    """
    number = call_admin(directory, admin.UpgradeAbort(), timeout_s=PLAN_S).id
    message = f"job {number} is rolling back; follow it with: cfs admin job attach {number}"
    report("aborted", message, as_json=as_json, id=number)


@app.command()
def status(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Show the feature level and the members that still need upgrading."""
    _show(call_admin(directory, admin.UpgradeStatus()), as_json=as_json)
    if not as_json and (job := jobs.unfinished(directory, KIND)):
        detail = one_line(job.last_error or progress_text(job))
        typer.echo(f"upgrade job {job.id}, {job.state}: {detail}")


@app.command()
def finish(
    directory: Directory = ADMIN,
    shut_out: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--shut-out", help="Proceed even if that evicts mounts with older software."),
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Finish an upgrade by raising the feature level.

    Run this once every machine has the new release. It cannot be undone: the cluster starts writing
    new formats and rejects older software, so rollback is no longer possible. It is refused while a
    node is offline or runs an older release.
    """
    _show(raise_level(directory, shut_out=shut_out), as_json=as_json)


def raise_level(directory: Path, *, shut_out: bool = False) -> admin.UpgradeProgress:
    """Raise the feature level, and wait briefly for all nodes to adopt it. Raises Refused."""
    fetch_state = partial(call_admin, directory, admin.UpgradeStatus())

    def is_starting(state: admin.UpgradeProgress) -> bool:
        # After a restart of a metadata node, its clients need a moment to reach it again.
        return bool(state.away or (state.silent and not shut_out)) and state.level < state.newest

    poll_while(fetch_state, is_starting, STARTING_S)
    call_admin(directory, admin.UpgradeFinish(shut_out=shut_out))
    return poll_while(fetch_state, lambda state: bool(state.behind), ADOPT_S)


def _summary(job: admin.Job) -> str:
    return (
        f"upgraded {job.done} of {job.total} machines to {job.result['version']}; the feature "
        "level is unchanged: see cfs admin upgrade status"
    )


def _show(state: admin.UpgradeProgress, *, as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps(admin.plain(state), indent=2))
        return
    typer.echo(
        f"the cluster is at level {state.level}; this software supports feature levels up to "
        f"{state.newest}"
    )
    for label, names in (
        ("older software, to be upgraded", state.older),
        ("mounts or gateways with older software (remount or restart them)", state.mounts),
        ("silent clients that may run older software", state.silent),
        ("offline", state.away),
        ("not at this level yet", state.behind),
    ):
        if names:
            typer.echo(f"{label}: {', '.join(names)}")
    if state.level < state.newest:
        typer.echo("rollback is possible until you run: cfs admin upgrade finish")
