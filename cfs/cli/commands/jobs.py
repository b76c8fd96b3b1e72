"""`cfs admin jobs` and `cfs admin job`: list, follow and control background jobs.

Other commands use `start_and_follow` to start a job and show its progress. A job runs in the
cluster and the command only watches it, so Ctrl-C or a lost connection does not affect it.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from rich.box import SIMPLE_HEAD
from rich.progress import BarColumn, Progress, TaskID, TextColumn
from rich.table import Table

from cfs.cli import location
from cfs.cli.calls import call_admin, run_once
from cfs.cli.mount_control import MountControl, open_control
from cfs.cli.output import watching
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.screen import Console
from cfs.core.api import admin
from cfs.core.api.admin import Job
from cfs.core.api.methods import ROOT_ADMIN
from cfs.core.errors import CfsError, DeadlineExceeded, Malformed, Refused, Retryable
from cfs.fs.display.escaping import one_line, quoted
from cfs.fs.gateway.fuse.control_requests import ControlRequest
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.quantity import optional_rate, parse_rate, rate_text
from cfs.fs.root.runtime.jobs.progress import progress_text
from cfs.net.clocks import format_duration

if TYPE_CHECKING:
    from cfs.fs.node.process import Process

POLL_S = 0.5
STALLED_S = 2.0
"""How long a quota job may stand still before the command looks for silent clients."""
WATCH_S = 1.0
WIDTH = 140
FINISHED = ("done", "failed", "cancelled")

Show = Callable[[Job], None]
Summary = Callable[[Job], str]

Directory = location.Administrator
ADMIN = location.ADMIN
Detach = Annotated[bool, typer.Option("--detach", help="Start the job and return immediately.")]
MaxRate = Annotated[
    str, typer.Option("--max-rate", help="Rate limit in bytes per second: 50M, 1G or none.")
]
OnMount = Annotated[
    Path | None,
    typer.Option(
        "--on",
        help="A directory on a mount. Lets you control your own job without admin rights.",
        parser=Path,
    ),
]

app = typer.Typer(
    help="Follow, pause, resume, cancel, abort or throttle a job.", no_args_is_help=True
)
Number = Annotated[int, typer.Argument(help="Job id, as shown by `cfs admin jobs`.")]

ListWorkers = Annotated[
    bool, typer.Option("--workers", help="List the permanent background workers instead.")
]


def list_jobs(
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
    watch: Annotated[bool, typer.Option("--watch", help="Refresh until Ctrl-C.")] = False,  # noqa: FBT002
    every: Annotated[bool, typer.Option("--all", help="Include finished jobs.")] = False,  # noqa: FBT002
    workers: ListWorkers = False,  # noqa: FBT002
) -> None:
    """List background jobs with their progress and last error, and any failing workers."""
    if workers:
        if every:
            raise ConfigurationError("--all applies to jobs, not to --workers: leave it out")
        _list_workers(directory, watch=watch, as_json=as_json)
        return
    if watch:
        watching.watch(
            lambda: fetch_jobs(directory),
            lambda jobs: _table(jobs, every=every),
            _plain_jobs,
            every_s=WATCH_S,
            as_json=as_json,
        )
    all_jobs = fetch_jobs(directory)
    if as_json:
        typer.echo(json.dumps(_plain_jobs(all_jobs), indent=2))
        return
    Console(wide=WIDTH).print(_table(all_jobs, every=every))
    with suppress(Refused):  # the leader runs an older release
        if failing := [worker for worker in _fetch_workers(directory) if worker.failing_s]:
            Console(wide=WIDTH).print(_worker_table(failing))


@app.command()
def attach(
    number: Number,
    directory: Directory = ADMIN,
    on: OnMount = None,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Show a job's progress until it ends; Ctrl-C leaves it running."""
    if on is None:
        follow(directory, number, as_json=as_json)
        return
    with open_control(on) as mount:
        follow_on(mount, number, as_json=as_json)


@app.command()
def pause(
    number: Number,
    directory: Directory = ADMIN,
    on: OnMount = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Pause a job, keeping its progress."""
    _control(directory, on, number, "pause", as_json=as_json)


@app.command()
def resume(
    number: Number,
    directory: Directory = ADMIN,
    on: OnMount = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Resume a paused or failed job."""
    _control(directory, on, number, "resume", as_json=as_json)


@app.command()
def cancel(
    number: Number,
    directory: Directory = ADMIN,
    on: OnMount = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Cancel a job permanently; completed work is not undone."""
    _control(directory, on, number, "cancel", as_json=as_json)


@app.command()
def abort(
    number: Number,
    directory: Directory = ADMIN,
    on: OnMount = None,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """End an unfinished snapshot restore or clone, and remove its work.

    This removes what the job has created, and puts back the files that a restore has replaced or
    removed. Files that users have written meanwhile stay.
    """
    if on is None:
        started = call_admin(directory, admin.JobControl(id=number, action="abort")).job
        follow(directory, started.id, as_json=as_json)
        return
    with open_control(on) as mount:
        reply = mount.call(ControlRequest(job=number, action="abort"))
        follow_on(mount, reply["id"], as_json=as_json)


@app.command()
def rate(
    number: Number,
    bound: Annotated[str, typer.Argument(help="Bytes per second: 50M, 1G or none.")],
    directory: Directory = ADMIN,
    on: OnMount = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Change a job's rate limit, with immediate effect."""
    _control(directory, on, number, "rate", as_json=as_json, rate=parse_rate(bound))


def start_and_follow(
    directory: Path,
    kind: str,
    spec: dict[str, Any],
    *,
    rate: str = "",
    as_json: bool = False,
    detach: bool = False,
) -> None:
    """Start a job and show its progress until it ends.

    An empty `rate` selects the default of the job kind. Raises Refused if the job fails or is
    cancelled, and any error from starting it.
    """
    limit = optional_rate(rate)
    number = call_admin(directory, admin.JobStart(kind=kind, spec=spec, rate=limit)).id
    show_started(directory, number, as_json=as_json, detach=detach)


def show_started(
    directory: Path, number: int, *, as_json: bool, detach: bool, summary: Summary | None = None
) -> None:
    """Follow a newly started job, or with `detach` only print its id."""
    if detach:
        _report_started(directory, number, as_json=as_json)
        return
    follow(directory, number, as_json=as_json, summary=summary)


def resume_or_start(
    directory: Path,
    kind: str,
    *,
    spec: dict[str, Any] | None = None,
    rate: str = "",
    as_json: bool = False,
    detach: bool = False,
) -> Job | None:
    """Resume the unfinished job of a kind, or start one, and follow it until it ends.

    This makes a command safe to repeat after an interruption. Returns None with `detach`.
    """
    limit = optional_rate(rate)
    job = unfinished(directory, kind, spec)
    if job is None:
        number = call_admin(directory, admin.JobStart(kind=kind, spec=spec or {}, rate=limit)).id
    else:
        number = job.id
        ensure_running(directory, job, limit)
    if detach:
        _report_started(directory, number, as_json=as_json)
        return None
    return follow(directory, number, as_json=as_json)


def unfinished(directory: Path, kind: str, spec: dict[str, Any] | None = None) -> Job | None:
    """Return the running, paused or failed job of the given kind and spec, if any."""
    jobs = [job for job in fetch_jobs(directory) if job.kind == kind and spec in (None, job.spec)]
    return next((job for job in jobs if job.state not in ("done", "cancelled")), None)


def ensure_running(directory: Path, job: Job, limit: int | None) -> None:
    """Resume a job unless it is running, and optionally set its limit in bytes per second."""
    if limit is not None:
        call_admin(directory, admin.JobControl(id=job.id, action="rate", rate=limit))
    if job.state != "running":
        call_admin(directory, admin.JobControl(id=job.id, action="resume"))


def _report_started(directory: Path, number: int, *, as_json: bool) -> None:
    message = (
        f"job {number} started; follow it with: cfs admin job attach {number} --dir "
        f"{quoted(directory)}"
    )
    report("started", message, as_json=as_json, id=number)


def follow(directory: Path, number: int, *, as_json: bool, summary: Summary | None = None) -> Job:
    """Show a job's progress until it ends or pauses, and return its final state.

    `summary` replaces the default result line. Raises Refused if the job fails or is cancelled.
    """
    return _show(
        lambda show: run_once(_follow, directory, number, show),
        f"{number} --dir {quoted(directory)}",
        as_json=as_json,
        summary=summary,
    )


def follow_on(mount: MountControl, number: int, *, as_json: bool) -> Job:
    """Follow a job through a mount, as the user who started it."""

    def watch(show: Show) -> Job:
        while True:
            job = msgspec.convert(mount.call(ControlRequest(job=number)), Job)
            show(job)
            if job.state in FINISHED or job.state == "paused":
                return job
            time.sleep(POLL_S)

    return _show(watch, f"{number} --on {quoted(mount.directory)}", as_json=as_json)


def _show(
    watch: Callable[[Show], Job], job_args: str, *, as_json: bool, summary: Summary | None = None
) -> Job:
    """Display a job's progress updates until the function that polls them returns.

    `job_args` identifies the job in suggested commands. Raises Refused if the
    job fails or is cancelled.
    """
    show = print_event if as_json else Bar()
    try:
        job = watch(show)
    except KeyboardInterrupt:
        if isinstance(show, Bar):
            show.stop()
            typer.echo(
                f"the job keeps running; follow it with: cfs admin job attach {job_args}; "
                f"cancel it with: cfs admin job cancel {job_args}"
            )
        raise typer.Exit(0) from None
    finally:
        if isinstance(show, Bar):
            show.stop()
    if job.state in ("failed", "cancelled"):
        cause = f": {job.last_error}" if job.last_error else ""
        advice = (
            f"; fix the cause, then run cfs admin job resume {job_args}"
            if job.state == "failed"
            else ""
        )
        if advice and job.kind in ("clone", "restore"):
            advice += f"; or remove its work with cfs admin job abort {job_args}"
        raise Refused(f"job {job.id} ({job.kind}) {job.state}{cause}{advice}")
    if not as_json:
        typer.echo(summary(job) if summary and job.state == "done" else _end_text(job, job_args))
    return job


async def _follow(directory: Path, number: int, show: Show) -> Job:
    import trio  # noqa: PLC0415 - slow import

    from cfs.fs.node.process import Process  # noqa: PLC0415 - slow import

    process = Process(directory)
    request, warned = admin.JobGet(id=number), False
    named: set[int] = set()
    reported = ""
    done, due_at = 0, trio.current_time() + STALLED_S
    async with trio.open_nursery() as nursery:
        await nursery.start(process.pool.run)
        while True:
            try:
                reply = await process.leader.call(ROOT_ADMIN, admin.pack(request), timeout_s=5.0)
            except (Retryable, DeadlineExceeded) as error:
                if not warned:  # usually an election; the new leader resumes the job
                    typer.echo(
                        f"no response yet ({error}); Ctrl-C leaves the job running", err=True
                    )
                warned = True
                await trio.sleep(POLL_S)
                continue
            warned = False
            job = admin.unpack(request, reply).job
            show(job)
            if job.state in FINISHED or job.state == "paused":
                break
            if job.kind == "quota" and job.last_error not in {"", reported}:
                reported = job.last_error  # the bar cuts it off, and needs a terminal
                typer.echo(
                    f"! the job keeps trying after this error: {one_line(reported)}", err=True
                )
            is_due = trio.current_time() >= due_at
            if job.kind == "quota" and job.done == done and is_due:
                await _name_silent_writers(process, named)
            if job.done != done or is_due:
                done, due_at = job.done, trio.current_time() + STALLED_S
            await trio.sleep(POLL_S)
        await process.view.settle()
        nursery.cancel_scope.cancel()
    return job


async def _name_silent_writers(process: Process, named: set[int]) -> None:
    """Name, once each, the sessions whose unstored changes a quota job has to wait for."""
    request = admin.SessionList()
    try:
        reply = await process.leader.call(ROOT_ADMIN, admin.pack(request), timeout_s=5.0)
    except CfsError:  # an election, or a role that may not list sessions
        return
    for row in admin.unpack(request, reply).sessions:
        if row.changing and row.session not in named:
            named.add(row.session)
            typer.echo(
                f"! client {one_line(row.client)} has been silent for "
                f"{format_duration(row.silent_s)} and may have unstored changes, so the job waits "
                "for it until lock_grace_s has passed: if it will not return, run "
                f"`cfs admin sessions --end {row.session}`",
                err=True,
            )


class Bar:
    """A job's progress bar, with percentage, rate, estimated time and current step."""

    def __init__(self, *, stderr: bool = False) -> None:
        self._progress = Progress(
            TextColumn("{task.fields[title]}", markup=False),
            BarColumn(bar_width=30),
            TextColumn("{task.fields[text]}", markup=False),
            console=Console(wide=WIDTH, stderr=stderr),
        )
        self._task: TaskID | None = None

    def __call__(self, job: Job) -> None:
        """Update the progress bar from the job's latest state."""
        total = job.total or None
        text = one_line(progress_text(job))
        if job.state == "running" and job.last_error:
            text += f" ({one_line(job.last_error)})"
        if self._task is None:
            self._progress.start()
            title = f"{job.kind} (job {job.id})" if job.id else job.kind
            self._task = self._progress.add_task("", title=title, text=text, total=total)
        self._progress.tasks[0].total = total  # `update` cannot make a total unknown again
        self._progress.update(self._task, completed=job.done, text=text)

    def stop(self) -> None:
        """Stop updating the progress bar, leaving its last line on the screen."""
        self._progress.stop()


def print_event(job: Job, names: Collection[str] = Job.__struct_fields__) -> None:
    """Print the selected fields of a job as a JSON event."""
    event = "end" if job.state in FINISHED else "progress"
    values = admin.plain(job)
    fields = {name: values[name] for name in names if name in values}
    typer.echo(json.dumps({"event": event, **fields}, default=_plain))


def _end_text(job: Job, job_args: str) -> str:
    if job.state == "paused":
        return f"job {job.id} is paused; resume it with: cfs admin job resume {job_args}"
    message = "; ".join(
        f"{name} {', '.join(map(str, value)) if isinstance(value, list) else value}"
        for name, value in job.result.items()
        if value != []
    )
    return f"job {job.id} ({job.kind}) done: {one_line(message or progress_text(job))}"


def _control(
    directory: Path,
    on: Path | None,
    number: int,
    action: str,
    *,
    as_json: bool,
    rate: int | None = None,
) -> None:
    if on is None:
        job = call_admin(directory, admin.JobControl(id=number, action=action, rate=rate)).job
    else:
        with open_control(on) as mount:
            reply = mount.call(ControlRequest(job=number, action=action, rate=rate))
        job = msgspec.convert(reply, Job)
    message = f"job {number} ({job.kind}) is {job.state}, rate limit {rate_text(job.rate)}"
    report(_DONE[action], message, as_json=as_json, **_plain_jobs([job])[0])


_DONE = {"pause": "paused", "resume": "resumed", "cancel": "cancelled", "rate": "limited"}


def fetch_jobs(directory: Path) -> tuple[Job, ...]:
    """Fetch all jobs that the cluster has on record, oldest first."""
    return call_admin(directory, admin.JobList()).jobs


def _list_workers(directory: Path, *, watch: bool, as_json: bool) -> None:
    def plain(workers: Iterable[admin.WorkerRow]) -> Any:
        return [admin.plain(worker) for worker in workers]

    fetch = partial(_fetch_workers, directory)
    if watch:
        watching.watch(fetch, _worker_table, plain, every_s=WATCH_S, as_json=as_json)
    if as_json:
        typer.echo(json.dumps(plain(fetch()), indent=2))
    else:
        Console(wide=WIDTH).print(_worker_table(fetch()))


def _fetch_workers(directory: Path) -> tuple[admin.WorkerRow, ...]:
    try:
        return call_admin(directory, admin.WorkerList()).workers
    except Malformed:
        raise Refused(
            "the root leader runs an older release; find its workers in cfs status --json"
        ) from None


def _worker_table(workers: Sequence[admin.WorkerRow]) -> Table:
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("node", "worker", "state", "progress", "last error"):
        table.add_column(column, no_wrap=column not in ("progress", "last error"))
    for worker in workers:
        state = (
            f"failing for {format_duration(worker.failing_s)}" if worker.failing_s else worker.state
        )
        table.add_row(
            *map(one_line, (worker.node, worker.name, state, worker.progress, worker.last_error))
        )
    return table


def _table(jobs: Sequence[Job], *, every: bool) -> Table | str:
    shown = [job for job in jobs if every or job.state not in ("done", "cancelled")]
    if not shown:
        finished = len(jobs)
        return f"no jobs are running; {finished} finished: see --all" if finished else "no jobs"
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("id", "kind", "state", "started", "by", "limit", "progress", "last error"):
        table.add_column(column, no_wrap=column not in ("progress", "last error"))
    for job in shown:
        started = datetime.fromtimestamp(job.started_ms / 1000, UTC)
        table.add_row(
            str(job.id),
            job.kind,
            job.state,
            started.strftime("%Y-%m-%dT%H:%M:%SZ"),
            one_line(job.started_by),
            rate_text(job.rate),
            one_line(progress_text(job)),
            one_line(job.last_error),
        )
    return table


def _plain_jobs(jobs: Iterable[Job]) -> Any:
    return json.loads(json.dumps([admin.plain(job) for job in jobs], default=_plain))


def _plain(value: object) -> str:
    if isinstance(value, bytes):
        return value.hex()
    raise TypeError(f"cannot encode {type(value).__name__} in a job's result")
