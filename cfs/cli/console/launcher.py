"""Starts, finds and stops the console of an administrator's directory.

ADMIN/console/run.pid      the process
ADMIN/console/url          its address
ADMIN/console/console.log  its log, if it was started from here; crashes go to output.log
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import subprocess
import sys
from pathlib import Path

from cfs.fs.gateway import supervisor
from cfs.fs.node import processes

HOST = "127.0.0.1"
RUN_DIRECTORY = "console"
URL_FILE = "url"
STOP_S = 15.0


def ensure_running(directory: Path) -> str:
    """Return the console's URL, after starting one on loopback if none is running.

    The socket is bound here and inherited, so the URL works at once and cannot clash with another.
    """
    run = run_directory(directory)
    lock = os.open(run, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if processes.running(run) is None:
            _start(directory.absolute(), run.absolute())
        return (run / URL_FILE).read_text()
    finally:
        os.close(lock)


def stop(directory: Path) -> bool:
    """Stop the console; return False if none was running."""
    return processes.stop(directory / RUN_DIRECTORY, timeout_s=STOP_S)


def run_directory(directory: Path) -> Path:
    """Create and return the directory for the console's pid file, address and logs."""
    (directory / RUN_DIRECTORY).mkdir(mode=0o700, exist_ok=True)
    return directory / RUN_DIRECTORY


def _start(directory: Path, run: Path) -> None:
    with _listen(run) as listener:
        descriptor = str(listener.fileno())
        (run / URL_FILE).write_text(f"http://{HOST}:{listener.getsockname()[1]}")
        standby = [sys.executable, "-I", "-S", str(Path(__file__).with_name("standby.py"))]
        serve = [sys.executable, "-P", "-m", "cfs.cli.main", "serve", "console"]
        serve += ["--dir", str(directory), "--socket", descriptor]
        process = subprocess.Popen(  # noqa: S603 - our own program and arguments
            [*standby, descriptor, str(run / "output.log"), *serve],
            cwd="/", stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            pass_fds=[listener.fileno()], start_new_session=True,
            env={**os.environ, supervisor.BACKGROUND: "1"},
        )  # fmt: skip
    try:
        processes.claim(run, process.pid)
    except BaseException:
        process.kill()
        raise


def _listen(run: Path) -> socket.socket:
    """Listen on the previous port if it is free, so that open pages reconnect, else on any."""
    with contextlib.suppress(OSError, ValueError, OverflowError):
        return socket.create_server((HOST, int((run / URL_FILE).read_text().rpartition(":")[2])))
    return socket.create_server((HOST, 0))
