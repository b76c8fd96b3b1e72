"""`cfs debug bundle`: what somebody needs who is to find out what is wrong, and no secret.

Decides by name what may be in it: only what is listed here is ever opened. Keys, certificates'
private halves, tokens and the master key are in files that are not; logs and settings go through
`censored` all the same.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import platform
import re
import stat
import tarfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated, Any

import typer

from cfs.cli.commands.jobs import ask_admin
from cfs.cli.commands.status import as_plain, fetch
from cfs.cli.location import ADMIN, Anybody
from cfs.cli.node_files import pin
from cfs.cli.output.report import Json, report
from cfs.core.api import admin
from cfs.core.errors import CfsError, DeadlineExceeded, Refused, Retryable
from cfs.fs.node import processes
from cfs.fs.node.configuration import FILE_NAME
from cfs.fs.node.version import VERSION

LOG_BYTES_MAX = 4 << 20
"""The newest of each log file."""

_SECRET = re.compile(
    rb"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)"
    rb"|cfs[0-9]+\.[A-Za-z0-9_-]{16,}"
    rb"|[A-Za-z0-9+/=_-]{200,}",
    re.DOTALL | re.IGNORECASE,
)

app = typer.Typer(help="For finding out what is wrong.", no_args_is_help=True)


@app.command()
def bundle(
    directory: Anybody = ADMIN,
    out: Annotated[Path, typer.Option(help="The file to write.")] = Path("cfs-debug.tar.gz"),
    nodes: Annotated[
        list[Path] | None,
        typer.Option("--node-dir", help="Node directories here; else those beside the admin's."),
    ] = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Gather status, map, jobs, events, findings, counters, settings and logs into one file."""
    places = nodes or sorted(p.parent for p in directory.absolute().parent.glob(f"*/{FILE_NAME}"))
    with tarfile.open(out, "w:gz") as tar:
        for name, data in _members(directory, places):
            info = tarfile.TarInfo(f"cfs-debug/{name}")
            info.size, info.mtime, info.mode = len(data), int(time.time()), 0o644
            tar.addfile(info, io.BytesIO(data))
    said = f"wrote {out}: no keys and no tokens are in it; names of files may be, in the logs"
    report("written", said, as_json=as_json, file=out)


def censored(data: bytes) -> bytes:
    """Take out what looks like a key or a token, and long runs that could hide one."""
    return _SECRET.sub(b"[taken out]", data)


def _members(directory: Path, places: list[Path]) -> Iterator[tuple[str, bytes]]:
    machine = {
        "cfs": VERSION, "python": platform.python_version(), "kernel": platform.release(),
        "machine": platform.machine(), "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "processors": os.cpu_count(), "load": os.getloadavg(),
        "memory": _fields(Path("/proc/meminfo"), "MemTotal", "MemAvailable", "SwapFree"),
    }  # fmt: skip
    yield "machine.json", _json(machine)

    def answer(request: admin.Request[Any]) -> dict[str, Any]:
        return admin.plain(ask_admin(directory, request))

    questions: dict[str, Callable[[], Any]] = {
        "status.json": lambda: as_plain(fetch(directory)),
        "map.json": lambda: _map(directory),
        "jobs.json": lambda: answer(admin.JobList()),
        "events.json": lambda: answer(admin.EventList(limit=1000)),
        "findings.json": lambda: answer(admin.FindingList(all=True)),
        "rounds.json": lambda: answer(admin.RoundList()),
        "settings.json": lambda: answer(admin.SettingsGet()),
        "top.json": lambda: answer(admin.Top()),
        "quotas.json": lambda: answer(admin.QuotaList()),
        "schedules.json": lambda: answer(admin.ScheduleList()),
    }
    silent = ""
    for name, ask in questions.items():
        try:
            yield name, censored(_json(ask() if not silent else {"not asked": silent}))
        except CfsError as error:
            if isinstance(error, Retryable | DeadlineExceeded):
                silent = str(error)  # waiting for each would take minutes
                said = f"the cluster does not answer ({error}): only files are gathered"
                typer.echo(said, err=True)
            yield name, _json({"no answer": str(error)})
    for place in places:
        yield from _of_node(place)


def _of_node(place: Path) -> Iterator[tuple[str, bytes]]:
    settings = place / FILE_NAME
    if settings.exists() and (data := _tail(place, settings)) is not None:
        yield f"{place.name}/{FILE_NAME}", censored(data)
    files = {}
    for path in sorted(place.rglob("*")):
        with contextlib.suppress(FileNotFoundError):  # it may go while the node runs
            found = path.stat()
            if stat.S_ISREG(found.st_mode):
                files[str(path.relative_to(place))] = [found.st_size, 512 * found.st_blocks]
    yield f"{place.name}/files.json", _json({"size and space taken": files})
    yield f"{place.name}/process.json", _json(_process(place))
    for log in sorted((place / "log").glob("*.log*")):
        if (data := _tail(place, log)) is not None:
            yield f"{place.name}/log/{log.name}", censored(data)


def _tail(place: Path, path: Path) -> bytes | None:
    """Read the end of a node's file; None if root would have to follow the node's link to it."""
    with contextlib.ExitStack() as descriptors:
        if os.geteuid() == 0:
            try:
                path = pin(place.resolve() / path.relative_to(place), descriptors).handle
            except Refused:
                return None
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - LOG_BYTES_MAX))
            return file.read()


def _process(place: Path) -> dict[str, Any]:
    room = os.statvfs(place)
    told: dict[str, Any] = {
        "free bytes": room.f_bavail * room.f_frsize,
        "free inodes": room.f_favail,
    }
    pid = processes.running(place)
    if pid is None:
        return {"runs": False, **told}
    proc = Path("/proc", str(pid))
    with contextlib.suppress(OSError):
        told |= _fields(proc / "status", "VmRSS", "RssAnon", "VmHWM", "Threads", "State")
        told["descriptors"] = len(list((proc / "fd").iterdir()))
    return {"runs": True, "pid": pid, **told}


def _fields(path: Path, *names: str) -> dict[str, str]:
    """Read some lines `NAME: VALUE` of a file of /proc."""
    lines = (line.partition(":") for line in path.read_text().splitlines())
    return {name: value.strip() for name, _, value in lines if name in names}


def _map(directory: Path) -> dict[str, Any]:
    known = fetch(directory).map
    return {
        "epoch": known.epoch,
        "shards": known.shard_count,
        "profile": [known.profile.data, known.profile.parity],
        "key_version": known.key_version,
        "nodes": [
            {f: str(getattr(n, f)) for f in n.__struct_fields__ if f != "serial"}
            for n in known.nodes
        ],
        "groups": [[g.group, list(g.voters), list(g.learners)] for g in known.groups],
        "placement": [list(p) for p in known.placement],
    }


def _json(value: Any) -> bytes:
    return json.dumps(value, indent=1, default=repr).encode()
