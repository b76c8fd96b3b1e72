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

from cfs.cli.location import ImpliedByPath
from cfs.cli.output.report import Json, report
from cfs.core.errors import CfsError, DeadlineExceeded, Refused
from cfs.fs.gateway.fuse import user_table
from cfs.fs.gateway.fuse.attachment import abort, detach
from cfs.fs.gateway.fuse.kernel.signals import is_killed
from cfs.fs.gateway.fuse.loss_queries import saved_in
from cfs.fs.gateway.fuse.mount_table import KIND, Mount, mount_at, mounts, resolved
from cfs.fs.gateway.unstored_query import (
    REPORT_AT_ONCE,
    TAKE_PAGES,
    Unstored,
    give_up,
    query_unstored,
)
from cfs.fs.gateway.upload_meter import Progress
from cfs.fs.node import processes
from cfs.fs.node.daemons import Daemon, daemons, is_connected, keeper_of, was_revived

STALL_TIMEOUT_S = 90.0
"""How long to wait for a mount daemon that makes no progress storing dirty data."""
FORCED_S = 5.0
"""How long `cfs umount --force` waits for stalled write-back, then for the daemon to exit."""
PROBE_TIMEOUT_S = 5.0
"""Timeout after which an unresponsive mount without a daemon counts as dead."""
PROGRESS_POLL_S = 3.0
"""Interval for polling the mount daemon for its remaining dirty data."""
LAZY_S = 0.5
"""Polling interval after a lazy unmount; an unused daemon notices the unmount sooner."""
BUSY_S = 1.0
"""How long to retry EBUSY: any request, such as `df`, makes a mount briefly busy."""
DISCONNECT_S = 30.0
"""How long a daemon may take to stop serving after SIGTERM: it flushes the page cache first."""
REVIVAL_S = 10.0
"""How long unmounting waits for a dead daemon's successor, which needs the cluster."""
NAMES_MAX = 5
"""Maximum number of file names in one message."""
_POLL_S = 0.05
_LOST = "some data written to it may not be stored"


def umount(
    mountpoint: Annotated[Path, typer.Argument(help="The mount point.", parser=Path)],
    force: Annotated[  # noqa: FBT002
        bool,
        typer.Option(
            "--force",
            help=(
                "Unmount even if the mount is busy or the cluster is unreachable. After "
                "five seconds without progress, unstored data is discarded, the affected "
                "files are listed, and a copy is saved in lost+found of the client directory."
            ),
        ),
    ] = False,
    lazy: Annotated[  # noqa: FBT002
        bool, typer.Option("--lazy", help="Detach now; open files keep working until closed.")
    ] = False,
    as_json: Json = False,  # noqa: FBT002
    _cluster: ImpliedByPath = None,
    disconnect: Annotated[  # noqa: FBT002
        bool,
        typer.Option(
            "--disconnect",
            help="Programs that use it get errors from now on, and everything that they wrote is "
            "stored. Also succeeds when nothing is mounted.",
        ),
    ] = False,
) -> None:
    """Unmount, and wait until all written data is stored."""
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
    await_revival(point, FORCED_S if force else REVIVAL_S)
    mount = mount_at(point)
    serving = daemons(point)
    if mount is None and not serving:
        raise Refused(f"{mountpoint} is not mounted; see 'findmnt -t fuse.cfs'")
    if mount is not None and not serving and _is_bind_mount(mount):
        _detach(mountpoint, point, lazily=lazy or force or disconnect)
        return
    client = serving[0].directory if serving else user_table.client_of(str(point))
    # The kernel discards its dirty pages when the connection is aborted.
    asked = [query_unstored(daemon.directory, TAKE_PAGES) for daemon in serving if force]
    if mount is not None and disconnect and mount.kind == KIND:
        _disconnect(mountpoint, point, serving)
    elif mount is not None:
        _remove_mount(mountpoint, mount, client, force=force, lazy=lazy)
    if not serving:
        _check_earlier_exit(mountpoint, client)
    for daemon in serving:
        _wait_for_end(mountpoint, daemon, force=force, lazy=lazy)
    for taken in asked:
        _report_pages(mountpoint, taken)


def _wait_for_end(mountpoint: Path, daemon: Daemon, *, force: bool, lazy: bool) -> None:
    try:
        if force:
            _end_by_force(mountpoint, daemon)
        elif not _wait_until_stored(mountpoint, daemon, STALL_TIMEOUT_S, lazy=lazy):
            raise DeadlineExceeded(_timeout_message(mountpoint, daemon))
        _check_exit(mountpoint, daemon)
    finally:
        if saved := saved_in(daemon.directory):
            typer.echo(f"{saved} holds archives of lost files", err=True)


def _report_pages(mountpoint: Path, taken: Unstored | None) -> None:
    """Name the risk to the files that were open for writing at a forced unmount."""
    if taken is None or not taken.cached:
        return
    check = f"check the files that were open for writing ({taken.cached})"
    if taken.lacks_pages:
        raise CfsError(f"{mountpoint} is unmounted, but cached writes were discarded: {check}")
    typer.echo(f"any program that kept writing has lost its last writes: {check}", err=True)


def await_revival(mountpoint: Path, timeout_s: float = REVIVAL_S) -> None:
    """If a mount's daemon has died, wait for the next; after the timeout, disconnect the mount.

    The new daemon knows what was lost, and ends the dead one's session when it is unmounted.
    """
    keeper = keeper_of(mountpoint)
    if keeper is None:
        return
    deadline = time.monotonic() + timeout_s
    while processes.alive(keeper) and not _is_served(mountpoint):
        if time.monotonic() > deadline + FORCED_S:
            return
        if time.monotonic() > deadline:
            with contextlib.suppress(OSError):
                os.kill(keeper, signal.SIGTERM)
        time.sleep(_POLL_S)


def _is_served(mountpoint: Path) -> bool:
    """Return whether a mount has a daemon that has finished starting, without accessing it."""
    return any(
        (not was_revived(daemon) or processes.running(daemon.directory) == daemon.pid)
        and not (processes.is_dumping_core(daemon.pid) or is_killed(daemon.pid))
        for daemon in daemons(mountpoint)
    )


def _check_exit(mountpoint: Path, daemon: Daemon) -> None:
    """Report a daemon that is still running; raise CfsError if it exited with unstored data."""
    if processes.alive(daemon.pid):
        typer.echo(
            f"everything is stored, except what the kernel caches for open files; "
            f"process {daemon.pid} keeps running for programs that have "
            f"{mountpoint} open, or see it in a mount namespace of their own; "
            f"'cfs umount --force {mountpoint}' ends it",
            err=True,
        )
    elif (why := processes.failure(daemon.directory)) is not None:
        log = daemon.directory / "log"
        raise CfsError(f"{mountpoint} is unmounted, but {_LOST}: {why}; see {log}")


def _is_bind_mount(mount: Mount) -> bool:
    """Return whether this is a bind mount of a live mount, and so safe to detach."""
    return mount.kind == KIND and any(
        other.device == mount.device and daemons(Path(other.point))
        for other in mounts()
        if other.point != mount.point
    )


def is_gone(mountpoint: Path) -> bool:
    """Return whether a CFS mount has lost its daemon, and release any blocked callers.

    Such a mount usually returns ENOTCONN. But a daemon that was killed while the kernel held a page
    for it never exits, and any access hangs until the FUSE connection is aborted. A mount that has
    a daemon, or a keeper that starts one, is not probed: a pending request would keep it busy.
    """
    mount = mount_at(mountpoint)
    if mount is None or mount.kind != KIND:
        return False
    point = Path(mount.point)
    if any(is_connected(daemon.pid) for daemon in daemons(point)) or keeper_of(point):
        return False
    result = probe_mount(point, PROBE_TIMEOUT_S)
    if result is None:
        if _is_bind_mount(mount):  # its daemon is alive, and waits for the cluster
            return False
        abort(mount.device)
    return result in (None, errno.ENOTCONN)


def clear_dead(mountpoint: Path) -> bool:
    """Detach a mount whose daemon is gone; return False if there is none. Raises Refused."""
    gone = is_gone(mountpoint)
    if gone:
        point = Path(resolved(mountpoint))
        _detach(mountpoint, point, lazily=True)
        _clear_beneath(point)
    return gone


def probe_mount(mountpoint: Path, timeout_s: float) -> int | None:
    """Probe a mount, and return 0, its errno, or None on timeout.

    The probe can block forever if the daemon is busy or gone, so it runs in a thread that may be
    abandoned.
    """
    results: list[int] = []

    def probe() -> None:
        try:
            mountpoint.stat()
            os.statvfs(mountpoint)  # the kernel may serve stat(2) from its cache
            results.append(0)
        except OSError as error:
            results.append(error.errno or errno.EIO)

    thread = threading.Thread(target=probe, daemon=True)
    thread.start()
    thread.join(timeout_s)
    return results[0] if results else None


def describe_unstored(unstored: Unstored, mountpoint: Path) -> str:
    """Summarise a mount's unstored data for a message."""
    parts = []
    if unstored.count:
        names = ", ".join(
            str(mountpoint / os.fsdecode(name)) if not name.startswith(b"inode ") else name.decode()
            for name in unstored.files[:NAMES_MAX]
        )
        more = unstored.count - min(NAMES_MAX, len(unstored.files))
        files = "1 file" if unstored.count == 1 else f"{unstored.count} files"
        parts.append(
            f"{_amount(unstored.size)} of {files} ({names}{f' and {more} more' if more else ''})"
        )
    if unstored.changes:
        objects = (
            "1 file or directory"
            if unstored.changes == 1
            else f"{unstored.changes} files or directories"
        )
        parts.append(f"other changes to {objects}")
    return " and ".join(parts) or "nothing"


def _state(unstored: Unstored, mountpoint: Path) -> str:
    """Explain why a mount cannot flush its writes, which files are affected, and what to do."""
    if unstored.refused:
        why = f"The cluster no longer admits this client ({unstored.cause})."
    elif unstored.cause:
        why = f"The cluster cannot be reached ({unstored.cause})."
    else:
        why = "The cluster is reachable; check its health with 'cfs status'."
    if not unstored and unstored.cached:
        return f"{why} Open files may have cached writes, which 'cfs umount --force' discards."
    if not unstored:
        return f"{why} Everything written is stored; 'cfs umount --force {mountpoint}' unmounts."
    later = "" if unstored.refused else " It is stored once the cluster accepts it;"
    return (
        f"{why} Not stored: {describe_unstored(unstored, mountpoint)}.{later} "
        f"'cfs umount --force {mountpoint}' discards it."
    )


def _amount(size: float) -> str:
    for unit in ("B", "KiB", "MiB"):
        if size < 1024:
            return f"{size:.4g} {unit}"
        size /= 1024
    return f"{size:.4g} GiB"


# --- detaching the mount


def _remove_mount(
    mountpoint: Path, mount: Mount, client: Path | None, *, force: bool, lazy: bool
) -> None:
    point = Path(mount.point)
    if mount.kind != KIND:
        raise Refused(
            f"{mountpoint} has type {mount.kind}, not CFS; 'umount {mountpoint}' unmounts it"
        )
    if is_gone(point):
        _detach(mountpoint, point, lazily=True)
    elif force:
        _force(mountpoint, point, mount.device)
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
        unstored = query_unstored(client) if client is not None else None
        if unstored is None or not unstored.cause:
            raise Refused(
                f"{mountpoint} was not unmounted: {error.strerror}; "
                f"'fuser -vm {mountpoint}' lists the processes that use it"
            ) from error
        raise Refused(
            f"{mountpoint} was not unmounted: programs use it. {_state(unstored, mountpoint)}"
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
    """Unmount even if the mount is busy; programs that use it get errors from then on."""
    try:
        detach(str(point))
    except (OSError, Refused):
        abort(device)  # first, because the device number may be reused after the unmount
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
        while any(is_connected(process.pid) for process in serving) and time.monotonic() < deadline:
            time.sleep(_POLL_S)
        if mount_at(point) is not None:
            _detach(mountpoint, point, lazily=True)
    _clear_beneath(point)


def _clear_beneath(point: Path) -> None:
    """Detach any dead mounts that were hidden below the one just unmounted."""
    while is_gone(point):
        with contextlib.suppress(OSError, Refused):
            detach(str(point), lazily=True)
            continue
        return


# --- waiting for the daemon


def _wait_until_stored(
    mountpoint: Path, daemon: Daemon, timeout_s: float, *, lazy: bool = False
) -> bool:
    """Wait for a daemon to store its data and exit; return False if it stops progressing.

    The daemon keeps running while programs still use the mount, after a lazy unmount or in other
    mount namespaces. In that case it is enough that all data is stored.
    """
    began = polled = time.monotonic()
    deadline, progress, has_told = began + timeout_s, Progress(), False
    if first := query_unstored(daemon.directory, REPORT_AT_ONCE):
        progress.advances(first, time.monotonic())
    while processes.alive(daemon.pid):
        now = time.monotonic()
        if now > deadline:
            return False
        if now - polled > (LAZY_S if lazy else PROGRESS_POLL_S):
            unstored = query_unstored(daemon.directory)
            polled = time.monotonic()
            if unstored is None:
                continue
            may_be_stuck = unstored.cached and unstored.cause and not lazy
            if not (unstored or may_be_stuck) and is_connected(daemon.pid):
                return True
            if unstored.refused:
                return False
            state = _state(unstored, mountpoint)
            if progress.advances(unstored, polled):
                deadline = polled + timeout_s
                state = f"Still uploading {describe_unstored(unstored, mountpoint)}."
            if unstored and not has_told:
                typer.echo(f"waiting: {state}", err=True)
                has_told = True
        time.sleep(_POLL_S)
    return True


def _timeout_message(mountpoint: Path, daemon: Daemon) -> str:
    """Return the `cfs umount` error for a mount daemon still flushing writes at the timeout."""
    unstored = query_unstored(daemon.directory)
    if unstored is None:
        return (
            f"{mountpoint} is unmounted, but process {daemon.pid} is still storing "
            f"data; see 'cfs status' and {daemon.directory / 'log'}"
        )
    return (
        f"{mountpoint} is unmounted, but not everything is stored. {_state(unstored, mountpoint)} "
        f"Process {daemon.pid} keeps trying, and 'cfs umount {mountpoint}' waits for it"
    )


def _end_by_force(mountpoint: Path, daemon: Daemon) -> None:
    """Wait briefly for a daemon to store its data, then stop it. Raises CfsError on loss."""
    _wait_until_stored(mountpoint, daemon, FORCED_S)
    if not processes.alive(daemon.pid):
        return
    unstored = give_up(daemon.directory)
    if unstored is None and not processes.alive(daemon.pid):
        return
    deadline = time.monotonic() + FORCED_S
    while processes.alive(daemon.pid):
        if unstored is None or time.monotonic() > deadline:
            with contextlib.suppress(ProcessLookupError):
                os.kill(daemon.pid, signal.SIGKILL)
        time.sleep(_POLL_S)
    if unstored is None:
        raise CfsError(
            f"{mountpoint} is unmounted, and any unstored data is lost; the daemon "
            f"could not list the affected files; see {daemon.directory / 'log'}"
        )
    if unstored:
        unsaved = f". No complete copy was saved: {unstored.save_failure}"
        raise CfsError(
            f"{mountpoint} is unmounted. Discarded: {describe_unstored(unstored, mountpoint)}"
            + unsaved * bool(unstored.save_failure)
        )
    if unstored.lacks_pages:
        _report_pages(mountpoint, unstored)


def _check_earlier_exit(mountpoint: Path, client: Path | None) -> None:
    """Raise CfsError unless the mount's daemon is known to have exited cleanly."""
    if client is not None and (client / processes.PID_FILE).exists():
        why = processes.failure(client)
        if why is None:
            return  # the daemon stored everything before it exited
        raise CfsError(
            f"{mountpoint} is unmounted, but {_LOST}: its process was gone already ({why}); "
            f"see {client / 'log'}"
        )
    raise CfsError(f"{mountpoint} is unmounted, but {_LOST}: its process was gone already")
