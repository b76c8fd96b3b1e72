"""`cfs umount`: unmount, and wait until everything written is stored.

Also called by umount(8), as `/sbin/umount.fuse.cfs`, and so by systemd for mounts of fstab.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import threading
import time
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.location import Beside
from cfs.cli.output.report import Json, report
from cfs.core.errors import CfsError, DeadlineExceeded, Refused
from cfs.fs.gateway.fuse import user_table
from cfs.fs.gateway.fuse.attachment import abort, detach
from cfs.fs.gateway.fuse.mount_table import KIND, Mount, mount_at, mounts, resolved
from cfs.fs.gateway.unstored import GIVE_UP, Unstored, ask
from cfs.fs.node import processes
from cfs.fs.node.daemons import Daemon, daemons, is_connected

PATIENCE_S = 90.0
"""How long to wait while nothing more is stored."""
FORCED_S = 5.0
"""The same, for who would rather lose it; also what the daemon may take to end then."""
ANSWER_S = 5.0
"""A mount that lives answers sooner, or its daemon can be found."""
LOOK_S = 3.0
"""How often the daemon is asked how much is left."""
LAZY_S = 0.5
"""The same after a lazy unmount; a daemon that nobody needs any more notices sooner."""
BUSY_S = 1.0
"""A mount is busy for a moment whenever it is asked something: by `df`, or its new daemon."""
DISCONNECT_S = 30.0
"""How long a daemon may take to stop serving after SIGTERM: it flushes the page cache first."""
NAMES_MAX = 5
"""Files that a message names."""
_POLL_S = 0.05
_LOST = "not everything written to it may be stored"


def umount(
    mountpoint: Annotated[Path, typer.Argument(help="Where it is mounted.", parser=Path)],
    force: Annotated[  # noqa: FBT002
        bool,
        typer.Option(
            "--force",
            help="Also when programs use it, and when the cluster cannot be reached: what is not "
            "stored after five seconds without progress is lost, and named.",
        ),
    ] = False,
    lazy: Annotated[  # noqa: FBT002
        bool, typer.Option("--lazy", help="Programs that use it go on until they close it.")
    ] = False,
    as_json: Json = False,  # noqa: FBT002
    _cluster: Beside = None,
    disconnect: Annotated[  # noqa: FBT002
        bool,
        typer.Option(
            "--disconnect",
            help="Programs that use it get errors from now on, and everything that they wrote is "
            "stored. Also succeeds when nothing is mounted.",
        ),
    ] = False,
) -> None:
    """Unmount; everything written is stored when this returns."""
    if disconnect and (force or lazy):
        raise Refused("--disconnect excludes --force and --lazy; choose one of them")
    if not disconnect or mount_at(mountpoint) is not None or daemons(mountpoint):
        unmount(mountpoint, force=force, lazy=lazy, disconnect=disconnect)
    report("unmounted", f"unmounted {mountpoint}", as_json=as_json, mountpoint=mountpoint)


def unmount(
    mountpoint: Path, *, force: bool = False, lazy: bool = False, disconnect: bool = False
) -> None:
    """Unmount and wait for the daemon to store everything and end.

    Raises Refused, DeadlineExceeded, and CfsError when not everything written is stored.
    """
    point = Path(resolved(mountpoint))
    there = mount_at(point)
    serving = daemons(point)
    if there is None and not serving:
        raise Refused(f"{mountpoint} is not mounted; see 'findmnt -t fuse.cfs'")
    if there is not None and not serving and _is_bound(there):
        _detach(mountpoint, point, lazily=lazy or force or disconnect)
        return
    client = serving[0].directory if serving else user_table.client_of(str(point))
    if there is not None and disconnect and there.kind == KIND:
        _disconnect(mountpoint, point, serving)
    elif there is not None:
        _take_away(mountpoint, there, client, force=force, lazy=lazy)
    if not serving:
        _judge_gone(mountpoint, client)
    for daemon in serving:
        if force:
            _end_by_force(mountpoint, daemon)
        elif not _stored(mountpoint, daemon, PATIENCE_S, lazy=lazy):
            raise DeadlineExceeded(_waiting(mountpoint, daemon))
        _judge_ended(mountpoint, daemon)


def _judge_ended(mountpoint: Path, daemon: Daemon) -> None:
    """Report a daemon that goes on; raise CfsError for one that ended without storing all."""
    if processes.alive(daemon.pid):
        typer.echo(
            f"everything is stored; process {daemon.pid} goes on for programs that have "
            f"{mountpoint} open, or see it in a mount namespace of their own; "
            f"'cfs umount --force {mountpoint}' ends it", err=True,
        )  # fmt: skip
    elif (why := processes.failure(daemon.directory)) is not None:
        log = daemon.directory / "log"
        raise CfsError(f"{mountpoint} is unmounted, but {_LOST}: {why}; see {log}")


def _is_bound(there: Mount) -> bool:
    """Tell whether a mount shows what another one serves, and takes nothing along when it goes."""
    return there.kind == KIND and any(
        other.device == there.device and daemons(Path(other.point))
        for other in mounts()
        if other.point != there.point
    )


def is_gone(mountpoint: Path) -> bool:
    """Tell whether there is a mount of CFS whose daemon is gone; who waits in it is let go.

    Mostly such a mount answers ENOTCONN. A daemon that was killed while the kernel held a page for
    it never ends, though, and whoever looks at its mount hangs with it until the connection is
    aborted. A mount that has a daemon is not asked: a question without an answer keeps it busy.
    """
    there = mount_at(mountpoint)
    if there is None or there.kind != KIND:
        return False
    point = Path(there.point)
    if any(is_connected(daemon.pid) for daemon in daemons(point)):
        return False
    answer = answer_of(point, ANSWER_S)
    if answer is None:
        abort(there.device)
    return answer in (None, errno.ENOTCONN)


def clear_dead(mountpoint: Path) -> bool:
    """Take away a mount whose daemon is gone; False when there is none. Raises Refused."""
    gone = is_gone(mountpoint)
    if gone:
        point = Path(resolved(mountpoint))
        _detach(mountpoint, point, lazily=True)
        _clear_beneath(point)
    return gone


def answer_of(mountpoint: Path, patience_s: float) -> int | None:
    """Ask a mount how it is: 0 or the errno it answers, None when it does not in time.

    Whoever asks a mount whose daemon is busy or gone may wait for ever, so a thread does it, which
    is left behind.
    """
    answers: list[int] = []

    def ask_it() -> None:
        try:
            mountpoint.stat()
            os.statvfs(mountpoint)  # the kernel may remember what stat(2) tells
            answers.append(0)
        except OSError as error:
            answers.append(error.errno or errno.EIO)

    asking = threading.Thread(target=ask_it, daemon=True)
    asking.start()
    asking.join(patience_s)
    return answers[0] if answers else None


def described(said: Unstored, mountpoint: Path) -> str:
    """Say what is not stored, in a few words."""
    parts = []
    if said.count:
        names = ", ".join(
            str(mountpoint / os.fsdecode(name)) if not name.startswith(b"inode ") else name.decode()
            for name in said.files[:NAMES_MAX]
        )
        more = said.count - min(NAMES_MAX, len(said.files))
        files = "1 file" if said.count == 1 else f"{said.count} files"
        parts.append(
            f"{_amount(said.size)} of {files} ({names}{f' and {more} more' if more else ''})"
        )
    if said.changes:
        objects = (
            "1 file or directory" if said.changes == 1 else f"{said.changes} files or directories"
        )
        parts.append(f"other changes to {objects}")
    return " and ".join(parts) or "nothing"


def _state(said: Unstored, mountpoint: Path) -> str:
    """Say what keeps a mount from being stored, what is not, and what can be done."""
    if said.refused:
        why = f"The cluster does not let this client in any more ({said.cause})."
    elif said.cause:
        why = f"The cluster cannot be reached ({said.cause})."
    else:
        why = "The cluster answers; 'cfs status' shows how it is."
    if not said:
        return f"{why} Everything written is stored; 'cfs umount --force {mountpoint}' unmounts."
    later = "" if said.refused else " It is stored once the cluster takes it;"
    return (
        f"{why} Not stored: {described(said, mountpoint)}.{later} "
        f"'cfs umount --force {mountpoint}' gives it up."
    )


def _amount(size: float) -> str:
    for unit in ("B", "KiB", "MiB"):
        if size < 1024:
            return f"{size:.4g} {unit}"
        size /= 1024
    return f"{size:.4g} GiB"


# --- taking the mount out of the tree


def _take_away(
    mountpoint: Path, there: Mount, client: Path | None, *, force: bool, lazy: bool
) -> None:
    point = Path(there.point)
    if there.kind != KIND:
        raise Refused(
            f"{mountpoint} is of {there.kind}, not CFS; 'umount {mountpoint}' unmounts it"
        )
    if is_gone(point):
        _detach(mountpoint, point, lazily=True)
    elif force:
        _force(mountpoint, point, there.device)
    else:
        _detach(mountpoint, point, client, lazily=lazy)
    _clear_beneath(point)


def _detach(
    mountpoint: Path, point: Path, client: Path | None = None, *, lazily: bool = False
) -> None:
    try:
        _detach_when_free(point, lazily=lazily)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise Refused(f"{mountpoint} was not unmounted: {error.strerror}") from error
        said = ask(client) if client is not None else None
        if said is None or not said.cause:
            raise Refused(
                f"{mountpoint} was not unmounted: {error.strerror}; "
                f"'fuser -vm {mountpoint}' shows by whom"
            ) from error
        raise Refused(
            f"{mountpoint} was not unmounted: programs use it. {_state(said, mountpoint)}"
        ) from error


def _detach_when_free(point: Path, *, lazily: bool) -> None:
    deadline = time.monotonic() + BUSY_S
    while True:
        try:
            return detach(str(point), lazily=lazily)
        except OSError as error:
            if error.errno != errno.EBUSY or time.monotonic() > deadline:
                raise
        time.sleep(_POLL_S)


def _force(mountpoint: Path, point: Path, device: str) -> None:
    """Unmount, if need be under the programs that use it: they get errors from now on."""
    try:
        detach(str(point))
    except (OSError, Refused):
        abort(device)  # first: without a mount its number may be another's
        _detach(mountpoint, point, lazily=True)


def _disconnect(mountpoint: Path, point: Path, serving: list[Daemon]) -> None:
    """Unmount; if programs use the mount, first make its daemon stop serving them."""
    try:
        _detach_when_free(point, lazily=False)
    except (OSError, Refused):
        for daemon in serving:
            with contextlib.suppress(ProcessLookupError):
                os.kill(daemon.pid, signal.SIGTERM)
        # the daemon needs the mount in the tree to flush the page cache
        deadline = time.monotonic() + DISCONNECT_S
        while any(is_connected(one.pid) for one in serving) and time.monotonic() < deadline:
            time.sleep(_POLL_S)
        if mount_at(point) is not None:
            _detach(mountpoint, point, lazily=True)
    _clear_beneath(point)


def _clear_beneath(point: Path) -> None:
    """Take away dead mounts that the one just unmounted lay upon."""
    while is_gone(point):
        with contextlib.suppress(OSError, Refused):
            detach(str(point), lazily=True)
            continue
        return


# --- waiting for the daemon


def _stored(mountpoint: Path, daemon: Daemon, patience_s: float, *, lazy: bool = False) -> bool:
    """Wait for a daemon to store everything and end; False when it makes no progress any more.

    It does not end while programs have the mount still: after a lazy unmount, or in other mount
    namespaces. Then everything stored is enough.
    """
    began = looked = time.monotonic()
    deadline, least = began + patience_s, None
    while processes.alive(daemon.pid):
        now = time.monotonic()
        if now > deadline:
            return False
        if now - looked > (LAZY_S if lazy else LOOK_S):
            said = ask(daemon.directory)
            looked = time.monotonic()
            if said is not None and not said and is_connected(daemon.pid):
                return True
            if said is not None and (least is None or said.size + said.changes < least):
                if said.refused:
                    return False
                if least is not None:
                    deadline = looked + patience_s
                elif said:
                    typer.echo(f"waiting: {_state(said, mountpoint)}", err=True)
                least = said.size + said.changes
        time.sleep(_POLL_S)
    return True


def _waiting(mountpoint: Path, daemon: Daemon) -> str:
    """Say what a daemon that does not end still has to store, why, and the way out."""
    said = ask(daemon.directory)
    if said is None:
        return (
            f"{mountpoint} is unmounted, but process {daemon.pid} still stores what was "
            f"written; see 'cfs status' and {daemon.directory / 'log'}"
        )
    return (
        f"{mountpoint} is unmounted, but not everything is stored. {_state(said, mountpoint)} "
        f"Process {daemon.pid} goes on trying, and 'cfs umount {mountpoint}' waits for it"
    )


def _end_by_force(mountpoint: Path, daemon: Daemon) -> None:
    """Give a daemon a last chance to store everything; then end it. Raises what is lost."""
    _stored(mountpoint, daemon, FORCED_S)
    if not processes.alive(daemon.pid):
        return
    said = ask(daemon.directory, GIVE_UP)
    deadline = time.monotonic() + FORCED_S
    while processes.alive(daemon.pid):
        if said is None or time.monotonic() > deadline:
            with contextlib.suppress(ProcessLookupError):
                os.kill(daemon.pid, signal.SIGKILL)
        time.sleep(_POLL_S)
    if said is None:
        raise CfsError(
            f"{mountpoint} is unmounted, and what was not stored is lost; its process could not "
            f"say what; see {daemon.directory / 'log'}"
        )
    if said:
        raise CfsError(f"{mountpoint} is unmounted. Lost, as asked: {described(said, mountpoint)}")


def _judge_gone(mountpoint: Path, client: Path | None) -> None:
    """Say what is known of a mount whose daemon had ended before. Raises CfsError."""
    if client is not None and (client / processes.PID_FILE).exists():
        why = processes.failure(client)
        if why is None:
            return  # it ended after it had stored everything
        raise CfsError(
            f"{mountpoint} is unmounted, but {_LOST}: its process was gone already ({why}); "
            f"see {client / 'log'}"
        )
    raise CfsError(f"{mountpoint} is unmounted, but {_LOST}: its process was gone already")
