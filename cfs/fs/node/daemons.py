"""Finding the processes that serve or keep a mount point, by their command lines."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from cfs.fs.gateway.fuse.mount_table import KIND, Mount, mounts, resolved
from cfs.fs.node import processes

_PATHS = ("--dir", "--cache-dir", "")
"""Options of `cfs mount` that take a local path; `""` stands for the mount point."""
_VALUED = ("--dir", "--subdir", "--binding", "--metrics", "--wait", "--cache-dir", "--cache-size")


@dataclass(frozen=True, slots=True, kw_only=True)
class Daemon:
    """A process that serves a mount; its paths are absolute."""

    pid: int
    mountpoint: str
    directory: Path
    """The state directory of the client that the mount daemon runs."""
    arguments: list[str]
    """The daemon's command-line arguments, starting with `mount`."""

    def has(self, option: str) -> bool:
        """Return whether the mount daemon was started with the given command-line option."""
        return option in dict(_options(self.arguments[1:]))

    def value(self, option: str) -> str:
        """Return the value of one of the mount daemon's options; empty if it was not given."""
        return dict(_options(self.arguments[1:])).get(option, "")


def daemons(mountpoint: Path) -> list[Daemon]:
    """Find the daemons of a mount point, including a replaced one that has not yet exited.

    This user's serving daemon comes first, before any process that only imitates its command line.
    """
    wanted = resolved(mountpoint)
    found = [daemon for daemon in all_daemons() if daemon.mountpoint == wanted]
    return sorted(found, key=lambda daemon: not is_own(daemon.pid))


def all_daemons() -> list[Daemon]:
    """Find all mount daemons on this machine, including those still flushing after unmount."""
    return [
        _daemon(pid, [os.fsdecode(word) for word in words if word])
        for pid, words in processes.command_lines()
        if b"mount" in words and b"--foreground" in words
    ]


def daemons_of(directory: Path) -> list[Daemon]:
    """Find the daemons of a client. A revived one has no pid file, and a moved one an old path."""
    client, claimed = Path(resolved(directory)), processes.running(directory)
    return [d for d in all_daemons() if d.directory == client or d.pid == claimed]


def is_foreign(mount: Mount, directory: Path) -> bool:
    """Return whether a mount is another file system, or is served by another client than this one.

    A daemon outlives a lazy unmount, so several may name one mount point. The mount belongs to the
    newest, because a daemon mounts only where there is no live mount.
    """
    if mount.kind != KIND:
        return True
    points = {other.point for other in mounts() if other.device == mount.device}
    found = [daemon for daemon in all_daemons() if daemon.mountpoint in points]
    ours = [daemon for daemon in daemons_of(directory) if daemon.mountpoint in points]
    keeper = keeper_of(Path(mount.point), directory)
    since = max(map(_started, [keeper, *(daemon.pid for daemon in ours)]))
    return any(
        daemon.mountpoint != mount.point or _started(daemon.pid) > since
        for daemon in found
        if daemon not in ours and is_own(daemon.pid)
    )


def _started(pid: int | None) -> int:
    """Return a process's start time in ticks since boot, or 0 if there is no such process."""
    return 0 if pid is None else int(processes.start_time(pid) or 0)


def keeper_of(mountpoint: Path, directory: Path | None = None) -> int | None:
    """Return the process that restarts the daemon of a mount point, for one client or any."""
    point = os.fsencode(resolved(mountpoint))
    for pid, words in processes.command_lines():
        match words:
            case [_, b"-I", b"-S", program, link, _, _, client, kept, b""] if (
                kept == point
                and program.endswith(b"/keeper.py")
                and (directory is None or client == os.fsencode(resolved(directory)))
                and (_has_unread_descriptors(pid, link) or is_connected(pid))
            ):
                return pid
    return None


def _has_unread_descriptors(pid: int, link: bytes) -> bool:
    """Return whether a connection waits in a keeper's socket, as it does while the keeper starts.

    Linux reports that since 5.6.
    """
    try:
        info = Path(f"/proc/{pid}/fdinfo/{int(link)}").read_text()
    except (OSError, ValueError):
        return False
    return "scm_fds:" in info and "scm_fds: 0" not in info


def was_revived(daemon: Daemon) -> bool:
    """Return whether a keeper has started this daemon in place of a dead one."""
    from cfs.fs.gateway.fuse.kernel import keeper  # noqa: PLC0415 - nodes never load FUSE

    return keeper.VARIABLE in processes.environment_of(daemon.pid)


def normalized(arguments: list[str]) -> list[str]:
    """Return a `cfs mount` command line in the form of `Daemon.arguments`."""
    return _daemon(os.getpid(), arguments).arguments


def is_own(pid: int) -> bool:
    """Return whether a daemon belongs to this user and mount namespace, and serves a mount."""
    return is_local(pid) and is_connected(pid)


def is_local(pid: int) -> bool:
    """Return whether a process belongs to this user and mount namespace."""
    try:
        status = Path(f"/proc/{pid}/status").read_bytes()
        here = Path(f"/proc/{pid}/ns/mnt").readlink() == Path("/proc/self/ns/mnt").readlink()
    except OSError:
        return False
    return here and b"\nUid:\t%d\t" % os.getuid() in status


def is_connected(pid: int) -> bool:
    """Return whether a mount daemon still has its connection to the kernel."""
    try:
        for entry in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # closed since the listing
                if str(entry.readlink()) == "/dev/fuse":
                    return True
    except PermissionError:
        return True
    except OSError:
        pass
    return False


def _daemon(pid: int, words: list[str]) -> Daemon:
    """Read the command line of a `cfs mount`."""
    try:
        base = str(Path(f"/proc/{pid}/cwd").readlink())
    except OSError:
        base = "/"  # another user's process: only absolute paths can match
    arguments, named = ["mount"], {"": "", "--dir": ""}
    for option, value in _options(words[words.index("mount") + 1 :]):
        path = option in _PATHS and value
        given = resolved(value, base=base) if path else value
        named[option] = given
        arguments += [word for word in (option, given) if word]
    return Daemon(
        pid=pid, mountpoint=named[""], directory=Path(named["--dir"]), arguments=arguments
    )


def _options(words: list[str]) -> Iterator[tuple[str, str]]:
    """Split a mount daemon's command line into (option, value) pairs; either may be empty."""
    rest = iter(words)
    for word in rest:
        option, equals, value = word.partition("=")
        if not word.startswith("-"):
            yield "", word
        elif equals:
            yield option, value
        else:
            yield word, next(rest, "") if word in _VALUED else ""
