"""`cfs debug bundle`: collects diagnostics for a bug report, without secrets.

Only the files listed here are ever opened. Private keys, tokens and the master key are in other
files. Logs and settings still pass through `redact` as a precaution.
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

from cfs.cli.calls import call_admin
from cfs.cli.commands.status import as_plain, fetch
from cfs.cli.location import ADMIN, AnyMember
from cfs.cli.node_files import pin
from cfs.cli.output.report import Json, report
from cfs.core.api import admin
from cfs.core.errors import CfsError, DeadlineExceeded, Refused, Retryable
from cfs.fs.node import processes
from cfs.fs.node.configuration import FILE_NAME
from cfs.fs.node.version import VERSION

LOG_BYTES_MAX = 4 << 20
"""How many bytes from the end of each log file go into a `cfs debug bundle` archive."""

_SECRET = re.compile(
    rb"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)"
    rb"|cfs[0-9]+\.[A-Za-z0-9_-]{16,}"
    rb"|[A-Za-z0-9+/=_-]{200,}",
    re.DOTALL | re.IGNORECASE,
)

app = typer.Typer(help="Collect diagnostics for a bug report.", no_args_is_help=True)


@app.command()
def bundle(
    directory: AnyMember = ADMIN,
    out: Annotated[Path, typer.Option(help="The file to write.")] = Path("cfs-debug.tar.gz"),
    nodes: Annotated[
        list[Path] | None,
        typer.Option(
            "--node-dir", help="Node directory to include. Repeatable. Default: siblings of --dir."
        ),
    ] = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Collect status, events, settings and logs into one archive.

    Attach the archive to a bug report. It contains no keys or tokens, but logs may contain file
    names. If the cluster is down, only local files are collected.
    """
    node_dirs = nodes or sorted(
        p.parent for p in directory.absolute().parent.glob(f"*/{FILE_NAME}")
    )
    with tarfile.open(out, "w:gz") as tar:
        for name, data in _members(directory, node_dirs):
            info = tarfile.TarInfo(f"cfs-debug/{name}")
            info.size, info.mtime, info.mode = len(data), int(time.time()), 0o644
            tar.addfile(info, io.BytesIO(data))
    message = f"wrote {out}: it contains no keys and no tokens, but the logs may contain file names"
    report("written", message, as_json=as_json, file=out)


def redact(data: bytes) -> bytes:
    """Redact private keys, tokens, and long encoded strings that could contain one."""
    return _SECRET.sub(b"[taken out]", data)


def _members(directory: Path, node_dirs: list[Path]) -> Iterator[tuple[str, bytes]]:
    machine = {
        "cfs": VERSION,
        "python": platform.python_version(),
        "kernel": platform.release(),
        "machine": platform.machine(),
        "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "processors": os.cpu_count(),
        "load": os.getloadavg(),
        "memory": _fields(Path("/proc/meminfo"), "MemTotal", "MemAvailable", "SwapFree"),
    }
    yield "machine.json", _json(machine)

    def call(request: admin.Request[Any]) -> dict[str, Any]:
        return admin.plain(call_admin(directory, request))

    queries: dict[str, Callable[[], Any]] = {
        "status.json": lambda: as_plain(fetch(directory)),
        "map.json": lambda: _map(directory),
        "jobs.json": lambda: call(admin.JobList()),
        "events.json": lambda: call(admin.EventList(limit=1000)),
        "findings.json": lambda: call(admin.FindingList(all=True)),
        "rounds.json": lambda: call(admin.RoundList()),
        "settings.json": lambda: call(admin.SettingsGet()),
        "top.json": lambda: call(admin.Top()),
        "quotas.json": lambda: call(admin.QuotaList()),
        "schedules.json": lambda: call(admin.ScheduleList()),
    }
    outage = ""
    for name, query in queries.items():
        try:
            yield name, redact(_json(query() if not outage else {"not asked": outage}))
        except CfsError as error:
            if isinstance(error, Retryable | DeadlineExceeded):
                outage = str(error)  # a timeout for each query would take minutes
                message = f"the cluster does not respond ({error}): collecting local files only"
                typer.echo(message, err=True)
            yield name, _json({"no answer": str(error)})
    for node_dir in node_dirs:
        yield from _node_files(node_dir)


def _node_files(node_dir: Path) -> Iterator[tuple[str, bytes]]:
    settings = node_dir / FILE_NAME
    if settings.exists() and (data := _tail(node_dir, settings)) is not None:
        yield f"{node_dir.name}/{FILE_NAME}", redact(data)
    files = {}
    for path in sorted(node_dir.rglob("*")):
        with contextlib.suppress(FileNotFoundError):  # a running node may delete it
            status = path.stat()
            if stat.S_ISREG(status.st_mode):
                files[str(path.relative_to(node_dir))] = [status.st_size, 512 * status.st_blocks]
    yield f"{node_dir.name}/files.json", _json({"size and space taken": files})
    yield f"{node_dir.name}/process.json", _json(_process(node_dir))
    for log in sorted((node_dir / "log").glob("*.log*")):
        if (data := _tail(node_dir, log)) is not None:
            yield f"{node_dir.name}/log/{log.name}", redact(data)


def _tail(node_dir: Path, path: Path) -> bytes | None:
    """Read the end of a node's file; return None if root would follow an untrusted symlink."""
    with contextlib.ExitStack() as descriptors:
        if os.geteuid() == 0:
            try:
                path = pin(node_dir.resolve() / path.relative_to(node_dir), descriptors).handle
            except Refused:
                return None
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - LOG_BYTES_MAX))
            return file.read()


def _process(node_dir: Path) -> dict[str, Any]:
    space = os.statvfs(node_dir)
    details: dict[str, Any] = {
        "free bytes": space.f_bavail * space.f_frsize,
        "free inodes": space.f_favail,
    }
    pid = processes.running(node_dir)
    if pid is None:
        return {"runs": False, **details}
    proc = Path("/proc", str(pid))
    with contextlib.suppress(OSError):
        details |= _fields(proc / "status", "VmRSS", "RssAnon", "VmHWM", "Threads", "State")
        details["descriptors"] = len(list((proc / "fd").iterdir()))
    return {"runs": True, "pid": pid, **details}


def _fields(path: Path, *names: str) -> dict[str, str]:
    """Read the selected `NAME: VALUE` lines from a file in /proc."""
    lines = (line.partition(":") for line in path.read_text(errors="replace").splitlines())
    return {name: value.strip() for name, _, value in lines if name in names}


def _map(directory: Path) -> dict[str, Any]:
    cluster_map = fetch(directory).map
    return {
        "epoch": cluster_map.epoch,
        "shards": cluster_map.shard_count,
        "profile": [cluster_map.profile.data, cluster_map.profile.parity],
        "key_version": cluster_map.key_version,
        "nodes": [
            {f: str(getattr(n, f)) for f in n.__struct_fields__ if f != "serial"}
            for n in cluster_map.nodes
        ],
        "groups": [[g.group, list(g.voters), list(g.learners)] for g in cluster_map.groups],
        "placement": [list(p) for p in cluster_map.placement],
    }


def _json(value: Any) -> bytes:
    return json.dumps(value, indent=1, default=repr).encode()
