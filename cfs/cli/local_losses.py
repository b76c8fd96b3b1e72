"""Shows what this machine's mounts have lost, and which programs they have stopped.

It works for any user, and without the cluster. `cfs status` and `cfs explain` include it.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import typer

from cfs.fs.display.escaping import one_line, quoted
from cfs.fs.gateway.fuse.loss_queries import ATTRIBUTE, MountLosses
from cfs.fs.gateway.fuse.mount_table import KIND, mounts

ANSWER_S = 5.0
"""How long a mount may take to answer; its daemon may be stopped."""
PROCESSES_MAX = 5

Report = dict[str, Any]
"""The losses below one local path, as `--json` prints them."""


def find(path: str | None = None, cluster_id: bytes | None = None) -> list[Report]:
    """Ask the mount of a path, or else all mounts of a cluster, or of any."""
    points: dict[str, str] = {}
    for mount in sorted(mounts(), key=lambda mount: len(mount.root), reverse=True):
        if mount.kind == KIND:
            points[mount.device] = mount.point  # a bind mount counts only without the whole
    answers: dict[str, MountLosses] = {}

    def ask(top: str) -> None:
        with contextlib.suppress(OSError, msgspec.MsgspecError):  # an earlier release has none
            answers[top] = msgspec.msgpack.decode(os.getxattr(top, ATTRIBUTE), type=MountLosses)

    tops = [os.path.abspath(path)] if path and points else points.values()  # noqa: PTH100 a string
    threads = [threading.Thread(target=ask, args=(top,), daemon=True) for top in tops]
    deadline = time.monotonic() + ANSWER_S
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return [
        _report(top, losses)
        for top, losses in sorted(answers.items())
        if (losses.files or losses.programs or losses.saved_in)
        and cluster_id in {None, losses.cluster_id}
    ]


def show(reports: Sequence[Report], *, as_error: bool = False) -> None:
    """Print reports as text."""
    for report in reports:
        typer.echo(f"\nOn this machine, at {one_line(report['path'])}:", err=as_error)
        for line in _lines(report):
            typer.echo(f"! {one_line(line)}", err=as_error)


def _lines(report: Report) -> Iterator[str]:
    for program in report["stopped_programs"]:
        who = "every process that the mount cannot identify"
        if program["session"]:
            shown = [f"{p['name']} {p['pid']}" for p in program["processes"][:PROCESSES_MAX]]
            who = f"session {program['session']}" + f" ({', '.join(shown)})" * bool(shown)
        yield f"{who} has lost {program['lost']}, and can change nothing: {program['remedy']}"
    for file in report["files"]:
        name = (
            file["path"]
            or f"inode {file['ino']} (find {quoted(report['path'])} -inum {file['ino']})"
        )
        yield f"{name} lost {file['lost']} {file['age_s'] // 60} min ago: {file['remedy']}"
    if report["has_more"]:
        yield "there are more: the mount's log lists them all"
    if report["saved_in"]:
        yield (
            f"{report['saved_in']} holds archives of lost files: "
            "as its owner, recover the files, and then delete the archives"
        )
    if report["save_failure"]:
        yield f"some lost files could not be saved: {report['save_failure']}"


def _report(top: str, losses: MountLosses) -> Report:
    paths = {
        file.ino: str(Path(top, os.fsdecode(file.path)))
        for file in losses.files
        if file.path is not None
    }
    if len(paths) < len(losses.files):  # a new daemon does not know the names of open files
        paths = _open_files(top) | paths
    programs = []
    for program in losses.programs:
        locks = ", ".join(paths.get(ino, f"inode {ino}") for ino in program.locks)
        restart = "start it in a new session, or log in again" if program.session else "mount again"
        programs.append(
            {
                "session": program.session,
                "processes": _processes(program.session),
                "lost": f"its lock on {locks}" if locks else "a name that may be a lock",
                "remedy": "end the processes that have that file open" if locks else restart,
            }
        )
    files = []
    for file in losses.files:
        lost = {"unsynced changes": file.changes, "its locks": file.locks}
        check = "check it, and repeat those changes" if file.changes else "check what they protect"
        files.append(
            {
                "path": paths.get(file.ino),
                "ino": file.ino,
                "lost": " and ".join(what for what, is_lost in lost.items() if is_lost),
                "age_s": file.age_s,
                "remedy": file.remedy or check,
            }
        )
    return {
        "path": top,
        "files": files,
        "stopped_programs": programs,
        "has_more": losses.has_more,
        "saved_in": os.fsdecode(losses.saved_in) or None,
        "save_failure": losses.save_failure or None,
    }


def _processes(session: int) -> list[dict[str, Any]]:
    """List the visible processes of a session."""
    found = []
    for status in Path("/proc").glob("[0-9]*/stat") if session else ():
        with contextlib.suppress(OSError):
            head, _, tail = status.read_bytes().rpartition(b") ")
            if tail.split()[3:4] == [b"%d" % session]:
                pid, _, name = head.partition(b" (")
                found.append({"pid": int(pid), "name": name.decode(errors="backslashreplace")})
    return sorted(found, key=lambda process: process["pid"])


def _open_files(top: str) -> dict[int, str]:
    """Return the paths of the visible open files below a directory, by inode, without using it."""
    from cfs.fs.client.numbers import inode_of  # noqa: PLC0415 - rarely needed

    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            for link in (process / "fd").iterdir():
                if (path := link.readlink()).is_relative_to(top):
                    info = (process / "fdinfo" / link.name).read_bytes()
                    if number := info.partition(b"\nino:")[2].split()[:1]:  # since Linux 5.14
                        found[inode_of(int(number[0]))] = str(path)
    return found
