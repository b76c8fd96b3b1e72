"""`cfs admin jobs` and `cfs admin job`: long operations, looked at, followed, controlled.

For other commands: `start_and_follow` starts a job and shows its progress. A job runs in the
cluster; what happens here is only watching, so ^C and a lost connection do it no harm.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.box import SIMPLE_HEAD
from rich.progress import BarColumn, Progress, TaskID, TextColumn
from rich.table import Table

from cfs.cli import location
from cfs.cli.ask import ask_admin as ask_admin  # noqa: PLC0414 - commands take it from here
from cfs.cli.ask import run_once
from cfs.cli.asked_mount import AskedMount, asked_mount
from cfs.cli.output import watching
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.screen import Console, one_line, typed
from cfs.core.api import admin
from cfs.core.api.admin import Job
from cfs.core.errors import DeadlineExceeded, Refused, Retryable
from cfs.fs.gateway.fuse.orders import Order
from cfs.fs.node.quantity import parse_rate, rate_text
from cfs.fs.root.jobs.progress import progress_text

POLL_S = 0.5
WATCH_S = 1.0
WIDTH = 140
OVER = ("done", "failed", "cancelled")

Show = Callable[[Job], None]
Summary = Callable[[Job], str]

Directory = location.Administrator
ADMIN = location.ADMIN
Detach = Annotated[bool, typer.Option("--detach", help="Start it and return at once.")]
MaxRate = Annotated[str, typer.Option("--max-rate", help="Bytes a second: 50M, 1G, none.")]
On = Annotated[
    Path | None,
    typer.Option(
        "--on", help="A directory on a mount: no administrator, but whoever began the job there.",
        parser=Path,
    ),
]  # fmt: skip

app = typer.Typer(help="Follow, pause, resume, cancel or slow down a job.", no_args_is_help=True)
Number = Annotated[int, typer.Argument(help="From `cfs admin jobs`.")]


def list_jobs(
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
    watch: Annotated[bool, typer.Option("--watch", help="Refresh until ^C.")] = False,  # noqa: FBT002
    every: Annotated[bool, typer.Option("--all", help="Also those that are over.")] = False,  # noqa: FBT002
) -> None:
    """List long operations: what runs, how far it is, what it waits for, how it ended."""
    if watch:
        watching.watch(
            lambda: known_jobs(directory), lambda jobs: _table(jobs, every=every), _plain_jobs,
            every_s=WATCH_S, as_json=as_json,
        )  # fmt: skip
    found = known_jobs(directory)
    if as_json:
        typer.echo(json.dumps(_plain_jobs(found), indent=2))
        return
    Console(wide=WIDTH).print(_table(found, every=every))


@app.command()
def attach(
    number: Number,
    directory: Directory = ADMIN,
    on: On = None,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Show a job's progress until it ends; ^C leaves it running."""
    if on is None:
        follow(directory, number, as_json=as_json)
        return
    with asked_mount(on) as mount:
        follow_on(mount, number, as_json=as_json)


@app.command()
def pause(
    number: Number,
    directory: Directory = ADMIN,
    on: On = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Stop a job; it goes on from there with resume."""
    _control(directory, on, number, "pause", as_json=as_json)


@app.command()
def resume(
    number: Number,
    directory: Directory = ADMIN,
    on: On = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Let a paused or failed job go on from where it was."""
    _control(directory, on, number, "resume", as_json=as_json)


@app.command()
def cancel(
    number: Number,
    directory: Directory = ADMIN,
    on: On = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """End a job for ever; what it did stays done."""
    _control(directory, on, number, "cancel", as_json=as_json)


@app.command()
def rate(
    number: Number,
    bound: Annotated[str, typer.Argument(help="Bytes a second: 50M, 1G, none.")],
    directory: Directory = ADMIN,
    on: On = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Change how fast a job may go; counts at once."""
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
    """Start a job and show its progress until it ends. `rate` empty: the kind's own.

    Raises Refused when the job fails or is cancelled, and what starting it raises.
    """
    bound = parse_rate(rate) if rate else None
    number = ask_admin(directory, admin.JobStart(kind=kind, spec=spec, rate=bound)).id
    show_started(directory, number, as_json=as_json, detach=detach)


def show_started(directory: Path, number: int, *, as_json: bool, detach: bool) -> None:
    """Show the progress of a job that was started, or only say so. Raises as `follow`."""
    if detach:
        _say_started(directory, number, as_json=as_json)
        return
    follow(directory, number, as_json=as_json)


def take_up(
    directory: Path, kind: str, *, rate: str = "", as_json: bool = False, detach: bool = False
) -> Job | None:
    """Go on with the job of a kind that is not over, or start one; show it until it ends.

    For what a person types again when it was interrupted. Gives the job, unless it is only started.
    """
    bound = parse_rate(rate) if rate else None
    job = unfinished(directory, kind)
    if job is None:
        number = ask_admin(directory, admin.JobStart(kind=kind, rate=bound)).id
    else:
        number = job.id
        go_on(directory, job, bound)
    if detach:
        _say_started(directory, number, as_json=as_json)
        return None
    return follow(directory, number, as_json=as_json)


def unfinished(directory: Path, kind: str) -> Job | None:
    """Give the job of a kind that is not over."""
    known = [job for job in known_jobs(directory) if job.kind == kind]
    return next((job for job in known if job.state not in ("done", "cancelled")), None)


def go_on(directory: Path, job: Job, bound: int | None) -> None:
    """Have a job run, if it does not; `bound`: bytes a second from now on."""
    if bound is not None:
        ask_admin(directory, admin.JobControl(id=job.id, action="rate", rate=bound))
    if job.state != "running":
        ask_admin(directory, admin.JobControl(id=job.id, action="resume"))


def _say_started(directory: Path, number: int, *, as_json: bool) -> None:
    said = f"job {number} runs; look: cfs admin job attach {number} --dir {typed(directory)}"
    report("started", said, as_json=as_json, id=number)


def follow(directory: Path, number: int, *, as_json: bool, summary: Summary | None = None) -> Job:
    """Show a job until it is over or paused; give it. Raises Refused when it did not succeed.

    `summary` describes the result for people, in the place of the usual single line.
    """
    return _show(
        lambda show: run_once(_follow, directory, number, show),
        f"{number} --dir {typed(directory)}", as_json=as_json, summary=summary,
    )  # fmt: skip


def follow_on(mount: AskedMount, number: int, *, as_json: bool) -> Job:
    """As `follow`, for whoever began the job, through his mount."""

    def watch(show: Show) -> Job:
        while True:
            job = msgspec.convert(mount.ask(Order(job=number)), Job)
            show(job)
            if job.state in OVER or job.state == "paused":
                return job
            time.sleep(POLL_S)

    return _show(watch, f"{number} --on {typed(mount.directory)}", as_json=as_json)


def _show(
    watch: Callable[[Show], Job], which: str, *, as_json: bool, summary: Summary | None = None
) -> Job:
    """Show what `watch` tells of a job until it returns; `which`: how commands name it.

    Raises Refused when the job did not succeed.
    """
    show = print_event if as_json else Bar()
    try:
        job = watch(show)
    except KeyboardInterrupt:
        if isinstance(show, Bar):
            show.stop()
            typer.echo(
                f"the job goes on; look again: cfs admin job attach {which}; "
                f"end it: cfs admin job cancel {which}"
            )
        raise typer.Exit(0) from None
    finally:
        if isinstance(show, Bar):
            show.stop()
    if job.state in ("failed", "cancelled"):
        what = f": {job.last_error}" if job.last_error else ""
        then = f"; mend it, then cfs admin job resume {which}" if job.state == "failed" else ""
        raise Refused(f"job {job.id} ({job.kind}) {job.state}{what}{then}")
    if not as_json:
        typer.echo(summary(job) if summary and job.state == "done" else _end_text(job, which))
    return job


async def _follow(directory: Path, number: int, show: Show) -> Job:
    import trio  # noqa: PLC0415 - as in `ask`

    from cfs.fs.node.process import Process  # noqa: PLC0415 - likewise

    process = Process(directory)
    request, told = admin.JobGet(id=number), False
    async with trio.open_nursery() as nursery:
        await nursery.start(process.pool.run)
        while True:
            try:
                reply = await process.leader.ask("root.admin", admin.pack(request), timeout_s=5.0)
            except (Retryable, DeadlineExceeded) as error:
                if not told:  # a new leader is being elected as a rule: it goes on with the job
                    typer.echo(f"no answer yet ({error}); ^C ends this, not the job", err=True)
                told = True
                await trio.sleep(POLL_S)
                continue
            told = False
            job = admin.unpack(request, reply).job
            show(job)
            if job.state in OVER or job.state == "paused":
                break
            await trio.sleep(POLL_S)
        await process.view.settle()
        nursery.cancel_scope.cancel()
    return job


class Bar:
    """A progress bar for people: bar, share, rate, estimate, what is being done."""

    def __init__(self, *, stderr: bool = False) -> None:
        self._progress = Progress(
            TextColumn("{task.fields[title]}", markup=False),
            BarColumn(bar_width=30),
            TextColumn("{task.fields[text]}", markup=False),
            console=Console(wide=WIDTH, stderr=stderr),
        )
        self._task: TaskID | None = None

    def __call__(self, job: Job) -> None:
        """Show a job as it is described by now."""
        total = job.total or None
        text = one_line(progress_text(job))
        if job.state == "running" and job.last_error:
            text += f" ({one_line(job.last_error)})"
        if self._task is None:
            self._progress.start()
            title = f"{job.kind} (job {job.id})" if job.id else job.kind
            self._task = self._progress.add_task("", title=title, text=text, total=total)
        self._progress.update(self._task, completed=job.done, total=total, text=text)

    def stop(self) -> None:
        """Leave the last line as it is."""
        self._progress.stop()


def print_event(job: Job, told: Collection[str] = Job.__struct_fields__) -> None:
    """Print a job as an event, for programs, with the fields that they are told."""
    event = "end" if job.state in OVER else "progress"
    known = admin.plain(job)
    fields = {name: known[name] for name in told if name in known}
    typer.echo(json.dumps({"event": event, **fields}, default=_plain))


def _end_text(job: Job, which: str) -> str:
    if job.state == "paused":
        return f"job {job.id} is paused; let it go on: cfs admin job resume {which}"
    said = "; ".join(
        f"{name} {', '.join(map(str, value)) if isinstance(value, list) else value}"
        for name, value in job.result.items()
        if value != []
    )
    return f"job {job.id} ({job.kind}) done: {one_line(said or progress_text(job))}"


def _control(
    directory: Path, on: Path | None, number: int, action: str, *, as_json: bool,
    rate: int | None = None,
) -> None:  # fmt: skip
    if on is None:
        job = ask_admin(directory, admin.JobControl(id=number, action=action, rate=rate)).job
    else:
        with asked_mount(on) as mount:
            answer = mount.ask(Order(job=number, action=action, rate=rate))
        job = msgspec.convert(answer, Job)
    said = f"job {number} ({job.kind}) is {job.state}, bound {rate_text(job.rate)}"
    report(_DONE[action], said, as_json=as_json, **_plain_jobs([job])[0])


_DONE = {"pause": "paused", "resume": "resumed", "cancel": "cancelled", "rate": "limited"}


def known_jobs(directory: Path) -> tuple[Job, ...]:
    """Ask for every job that is remembered, oldest first."""
    return ask_admin(directory, admin.JobList()).jobs


def _table(jobs: Sequence[Job], *, every: bool) -> Table | str:
    shown = [job for job in jobs if every or job.state not in ("done", "cancelled")]
    if not shown:
        over = len(jobs)
        return f"no jobs run; {over} are over: see --all" if over else "no jobs"
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("id", "kind", "state", "started", "by", "bound", "progress", "last error"):
        table.add_column(column, no_wrap=column not in ("progress", "last error"))
    for job in shown:
        started = datetime.fromtimestamp(job.started_ms / 1000, UTC)
        table.add_row(
            str(job.id), job.kind, job.state, started.strftime("%Y-%m-%dT%H:%M:%SZ"),
            one_line(job.started_by), rate_text(job.rate), one_line(progress_text(job)),
            one_line(job.last_error),
        )  # fmt: skip
    return table


def _plain_jobs(jobs: Iterable[Job]) -> Any:
    return json.loads(json.dumps([admin.plain(job) for job in jobs], default=_plain))


def _plain(value: object) -> str:
    if isinstance(value, bytes):
        return value.hex()
    raise TypeError(f"{type(value).__name__} in a job's figures")
