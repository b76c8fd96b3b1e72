"""Starts, finds and stops the process of a node directory.

A running process writes its pid and start time to `run.pid`, so that a reused pid is never mistaken
for it. It appends a line when it begins to stop, and the outcome on exit; if that is missing, it
was killed. `cfs up` and `cfs mount` start processes that outlive the terminal. Under systemd, `cfs
serve` stays in the foreground.

A pid means nothing in another container, so nodes and gateways also lock the file until they exit.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from cfs.core.errors import CfsError, Refused
from cfs.fs.gateway import supervisor

PID_FILE = "run.pid"
_STOPPING = " stopping"
"""Indented, so that `cut -d' ' -f1` prints only the pid while the process runs."""
_ENDED = "ended"
_POLL_S = 0.05
_STOPPING_S = 30.0
_KILLED_S = 5.0
_LAST_THREADS_S = 5.0


class ProcessError(CfsError):
    """A process could not be started or stopped; the message says why."""

    exit_code = 3


def claim(directory: Path, child: int = 0, *, lock: bool = False) -> None:
    """Write this process's or a child's pid file. Raises ProcessError if it is in use.

    With `lock`, it stays locked until this process exits.
    """
    pid, other = child or os.getpid(), running(directory)
    if other is not None and other != pid:
        raise ProcessError(f"{directory} is in use by process {other}; stop that process first")
    if lock and other is None:
        _lock(
            directory, os.open(directory / PID_FILE, os.O_RDWR | os.O_CREAT, 0o666), fcntl.LOCK_EX
        )
    (directory / PID_FILE).write_text(f"{pid} {start_time(pid)}\n")


def require_not_elsewhere(directory: Path) -> None:
    """Raise ProcessError if a process of another pid namespace runs in a node directory."""
    with contextlib.suppress(OSError), (directory / PID_FILE).open() as file:
        if running(directory) is None:
            _lock(directory, file.fileno(), fcntl.LOCK_SH)


def _lock(directory: Path, descriptor: int, mode: int) -> None:
    """Lock a pid file that names no running process. Raises ProcessError."""
    word = os.pread(descriptor, 32, 0).partition(b" ")[0]
    is_ending = word.isdigit() and lingers(int(word))
    try:
        fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        if not is_ending:
            raise ProcessError(
                f"{directory} is in use by a process in another container or on its host: stop "
                "that process first"
            ) from None


def announce_stop(directory: Path) -> None:
    """Record in this process's pid file that it has begun to stop."""
    _note(directory, _STOPPING)


def leave(directory: Path, why: str = "") -> None:
    """Record this process's exit in its pid file; `why` is the error, if any."""
    _note(directory, f"{_ENDED} {why.splitlines()[0] if why else ''}")


def _note(directory: Path, line: str) -> None:
    if running(directory) == os.getpid():
        with contextlib.suppress(OSError), (directory / PID_FILE).open("a") as claimed:
            claimed.write(f"{line}\n")


def failure(directory: Path) -> str | None:
    """Return why the last daemon run in a node's state directory failed, or None if it did not."""
    try:
        lines = (directory / PID_FILE).read_text().splitlines()
    except OSError:
        return None  # it handed over to a successor
    if running(directory) is not None:
        return None
    word, _, why = lines[-1].partition(" ") if lines else ("", "", "")
    return why or None if word == _ENDED else "its process was killed"


def running(directory: Path) -> int | None:
    """Return the pid of the process that runs in a node directory, or None."""
    try:
        words = (directory / PID_FILE).read_text().split()
        pid, started = int(words[0]), words[1]
    except FileNotFoundError:
        return None
    except OSError:  # the disk has failed
        return _by_command_line(directory, in_doubt=True)
    except (ValueError, IndexError):  # most likely a power failure, which ended the process too
        return _by_command_line(directory, in_doubt=False)
    return pid if start_time(pid) == started else None


def require_stopped(directory: Path, name: str) -> None:
    """Raise Refused if the process of a node directory is running."""
    if (pid := running(directory)) is not None:
        raise Refused(f"{name} is running (process {pid}): stop it first")


def _by_command_line(directory: Path, *, in_doubt: bool) -> int | None:
    """Find a process that was started with `--dir DIRECTORY`, looking at every process.

    In a container, the same path names another directory. `in_doubt` says whether a process counts
    if its view of the path cannot be examined.
    """
    path = directory.absolute()
    option = b"\0--dir\0%s\0" % os.fsencode(path)
    for pid, words in command_lines():
        if pid != os.getpid() and option in b"\0".join(words):
            try:
                is_here = path.samefile(f"/proc/{pid}/root{path}")
            except OSError as error:
                is_here = in_doubt and not isinstance(error, FileNotFoundError)
            if is_here:
                return pid
    return None


def command_lines() -> Iterator[tuple[int, list[bytes]]]:
    """Yield the pid and command-line arguments of every process."""
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            words = (entry / "cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        yield int(entry.name), words


def environment_of(pid: int) -> dict[str, str]:
    """Return the environment that a process was started with; empty if it cannot be read."""
    try:
        variables = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return {}
    return dict(os.fsdecode(variable).split("=", 1) for variable in variables if b"=" in variable)


def alive(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    return start_time(pid) is not None


def is_dumping_core(pid: int) -> bool:
    """Return whether a process has crashed, and has not exited because it writes a core dump."""
    try:
        return b"\nCoreDumping:\t1" in Path(f"/proc/{pid}/status").read_bytes()
    except OSError:
        return False


def start(
    arguments: list[str],
    directory: Path,
    output: Path | None,
    *,
    timeout_s: float = 60.0,
    tries: int = 2,
    environment: Mapping[str, str] | None = None,
) -> int:
    """Start `cfs ARGUMENTS` in the background, writing to `output`, and return its pid.

    Without `output` it shares this process's output, which is the journal in a systemd unit. A
    process killed by a signal is restarted, as systemd would do: LMDB may crash on a damaged index,
    which the next start rebuilds. The child neither keeps the working directory busy nor imports
    from it, so paths in `arguments` must be absolute.
    """
    if output is not None:
        output.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.nullcontext() if output is None else output.open("ab") as sink:
        process = subprocess.Popen(  # noqa: S603 - our own program and arguments
            [sys.executable, "-P", "-m", "cfs.cli.main", *arguments],
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=sink,
            stderr=sink,
            start_new_session=True,
            env={**os.environ, **(environment or {}), supervisor.BACKGROUND: "1"},
        )
    deadline = time.monotonic() + timeout_s
    while (pid := running(directory)) is None or process.pid not in {pid, _parent(pid)}:
        code = process.poll()
        if code is not None and code < 0 and tries > 1:
            return start(
                arguments,
                directory,
                output,
                timeout_s=timeout_s,
                tries=tries - 1,
                environment=environment,
            )
        if code is not None:
            why = "see the journal" if output is None else last_line(output)
            raise ProcessError(f"'cfs {' '.join(arguments)}' exited at startup: {why}")
        if time.monotonic() > deadline:
            log = output or "the journal"
            raise ProcessError(f"'cfs {' '.join(arguments)}' did not start; see {log}")
        time.sleep(_POLL_S)
    return pid


def _parent(pid: int) -> int | None:
    """Return a process's parent. In a service, a mount daemon is the child of its keeper."""
    try:
        return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    except OSError:
        return None


def stop(directory: Path, *, timeout_s: float) -> bool:
    """Stop a directory's process, with SIGKILL after the timeout; False if none was running."""
    pid = running(directory)
    if pid is None:
        return False
    for number, wait_s in ((signal.SIGTERM, timeout_s), (signal.SIGKILL, _KILLED_S)):
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            return True
        if has_exited(directory, pid, wait_s):
            return True
    raise ProcessError(f"process {pid} on {directory} does not exit; see 'ps {pid}'")


def wait_for_ending(state: Path) -> None:
    """Wait for those processes of a cluster's directory that are stopping or have been killed.

    An exit takes as long as the current disk I/O, so the wait is limited for a disk that hangs.
    """
    from cfs.fs.gateway.fuse.kernel import signals  # noqa: PLC0415 - nodes do not load FUSE code

    for file in state.glob(f"*/{PID_FILE}"):
        with contextlib.suppress(OSError, ValueError):
            claimed, *notes = file.read_text().splitlines()
            pid = int(claimed.partition(" ")[0])
            if notes or lingers(pid) or signals.is_ending(pid):
                has_exited(file.parent, pid, _STOPPING_S if notes else _KILLED_S)


def has_exited(directory: Path, pid: int, wait_s: float) -> bool:
    """Wait up to `wait_s` for a directory's process to exit, and return whether it has."""
    deadline = time.monotonic() + wait_s
    while time.monotonic() < deadline:
        if running(directory) != pid:
            _wait_for_last_threads(pid)
            return True
        time.sleep(_POLL_S)
    return False


def _wait_for_last_threads(pid: int) -> None:
    deadline = time.monotonic() + _LAST_THREADS_S
    while lingers(pid) and time.monotonic() < deadline:
        time.sleep(_POLL_S)


def lingers(pid: int) -> bool:
    """Return whether a process has outlived its main thread.

    Its files stay locked and its ports bound until the last thread has exited.
    """
    try:
        return not alive(pid) and len(list(Path(f"/proc/{pid}/task").iterdir())) > 1
    except OSError:
        return False


def start_time(pid: int) -> str | None:
    """Return a process's start time in ticks since boot, or None if it has exited."""
    try:
        # qemu-user invents the content of /proc/PID/stat for a process that reads its own.
        status = Path(f"/proc/{pid}/task/{pid}/stat").read_bytes()
    except OSError:
        return None
    fields = status.rpartition(b")")[2].decode().split()
    return None if fields[0] in {"Z", "X"} else fields[19]


def last_line(output: Path) -> str:
    """Return the last line of an output file, or "no message" if there is none to read."""
    try:
        lines = output.read_text(errors="replace").strip().splitlines()
    except OSError:
        lines = []
    return lines[-1] if lines else "no message"
