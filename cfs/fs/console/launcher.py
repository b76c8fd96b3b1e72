"""Starts, finds and stops the console of an administrator's directory.

ADMIN/console/run.pid      the process
ADMIN/console/url          its address, once it listens
ADMIN/console/key          see `local_tokens`
ADMIN/console/console.log  its log, if it was started from here; crashes go to output.log
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from cfs.fs.console.local_tokens import LocalTokens
from cfs.fs.disk.whole import write_whole
from cfs.fs.gateway import supervisor
from cfs.fs.node import processes

HOST = "127.0.0.1"
RUN_DIRECTORY = "console"
URL_FILE = "url"
STOP_S = 15.0


def ensure_running(directory: Path) -> tuple[str, LocalTokens]:
    """Return the console's URL and key, after starting one on loopback if none is running.

    The socket is bound here and inherited, so the URL works at once and cannot clash with another.
    """
    run = run_directory(directory)
    with _locked(run):
        if processes.running(run) is None:
            _start(directory.absolute(), run.absolute())
        try:
            return (run / URL_FILE).read_text(), LocalTokens.load(run)
        except FileNotFoundError:
            raise processes.ProcessError(
                "the console is not listening yet; try again, or run cfs console --stop first"
            ) from None


def claim(run: Path) -> None:
    """Become the directory's console, which has no URL until `publish`. Raises ProcessError."""
    with _locked(run):
        processes.claim(run)
        (run / URL_FILE).unlink(missing_ok=True)


def publish(run: Path, url: str) -> None:
    """Record the console's URL. Bind it first, or links could lead to another program."""
    write_whole(run / URL_FILE, url.encode(), mode=0o600)


def stop(directory: Path) -> bool:
    """Stop the console; return False if none was running."""
    return processes.stop(directory / RUN_DIRECTORY, timeout_s=STOP_S)


def run_directory(directory: Path) -> Path:
    """Create and return the directory for the console's pid file, address and logs."""
    (directory / RUN_DIRECTORY).mkdir(mode=0o700, exist_ok=True)
    return directory / RUN_DIRECTORY


def _start(directory: Path, run: Path) -> None:
    LocalTokens.create(run)
    # A new port, because a program on the previous one may have left a script in the browser.
    with socket.create_server((HOST, 0)) as listener:
        descriptor = str(listener.fileno())
        publish(run, f"http://{HOST}:{listener.getsockname()[1]}")
        standby = [sys.executable, "-I", "-S", str(Path(__file__).with_name("standby.py"))]
        serve = [sys.executable, "-P", "-m", "cfs.cli.main", "serve", "console"]
        serve += ["--dir", str(directory), "--socket", descriptor]
        process = subprocess.Popen(  # noqa: S603 - our own program and arguments
            [*standby, descriptor, str(run / "output.log"), *serve],
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            start_new_session=True,
            env={**os.environ, supervisor.BACKGROUND: "1"},
        )
    try:
        processes.claim(run, process.pid)
    except BaseException:
        process.kill()
        raise


@contextlib.contextmanager
def _locked(run: Path) -> Iterator[None]:
    lock = os.open(run, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
    finally:
        os.close(lock)
