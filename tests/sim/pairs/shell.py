"""Runs `cfs` commands on a simulated machine.

Backups and restores do their work in the command's own process, with blocking calls. A command
therefore gets a thread, which runs only while the simulator waits for it, so runs stay
deterministic. Whenever the command calls `trio.run`, the simulator runs that function as a task.

`install` patches the standard library, so it is only for a process that runs nothing else.
"""

from __future__ import annotations

import contextvars
import dataclasses
import functools
import os
import random
import time
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from types import SimpleNamespace
from typing import Any

import trio
import typer

from cfs.cli.main import exit_code_of, tree
from cfs.cli.output.meter import Meter
from cfs.core.errors import cause_of
from cfs.fs.bucket.client import S3Bucket
from cfs.fs.node import process
from cfs.fs.node.configuration import FILE_NAME
from cfs.fs.trash import undelete
from tests.sim.buckets import SimBucket
from tests.sim.engine import CURRENT
from tests.sim.machine import Machine, SimPorts, SimThreads

ADMIN = "admin"
CREDENTIALS = "credentials"
S3_OPTIONS = ("--s3-endpoint", "http://simulated.invalid", "--s3-credentials", CREDENTIALS)
_COMMAND: contextvars.ContextVar[Command] = contextvars.ContextVar("command")


@dataclasses.dataclass
class Command:
    """One run of `cfs`, with its exit code and output once it has ended."""

    words: tuple[str, ...]
    code: int = 0
    lines: list[str] = dataclasses.field(default_factory=list)
    main: Callable[[], object] | None = None
    """The function to run instead of the command line."""
    _requests: SimpleQueue[Any] = dataclasses.field(default_factory=SimpleQueue)
    _replies: SimpleQueue[Any] = dataclasses.field(default_factory=SimpleQueue)

    async def run(self) -> None:
        """Run the command as the process of the current machine."""
        _COMMAND.set(self)
        _copy_membership()
        Thread(target=contextvars.copy_context().run, args=(self._main,), daemon=True).start()
        while callable(request := self._requests.get()):
            try:
                self._replies.put((await request(), None))
            except Exception as error:  # noqa: BLE001 - raised in the command's thread
                self._replies.put((None, error))
        if request is not None:
            if self.main is not None or (cause := cause_of(request)) is None:
                raise request
            self.code = exit_code_of(cause)
            self.lines.append(str(cause))

    def run_in_simulator(self, function: Any, *arguments: Any) -> Any:
        """Replace `trio.run` in the command's thread."""
        self._requests.put(functools.partial(function, *arguments))
        result, error = self._replies.get()
        if error is not None:
            raise error
        return result

    def _main(self) -> None:
        try:
            if self.main is not None:
                self.main()
            else:
                self.code = parser(self.words[0]).main(self.words, standalone_mode=False) or 0
        except Exception as error:  # noqa: BLE001 - examined by the simulator's thread
            self._requests.put(error)
        else:
            self._requests.put(None)


async def call_blocking(function: Callable[[], Any]) -> Any:
    """Call a function that blocks on `trio.from_thread`, as the console does in a thread."""
    results = []
    await Command((), main=lambda: results.append(function())).run()
    return results[0]


@functools.cache
def parser(group: str) -> Any:
    """Return the parser of a group of commands. Building one costs more than most commands."""
    return typer.main.get_command(tree(group))


def install(seed: str) -> None:
    """Simulate clocks, entropy, threads and buckets for code that bypasses `Ports`."""
    Path(CREDENTIALS).write_text("[default]\naws_access_key_id=a\naws_secret_access_key=b\n")
    Path(ADMIN, "identity").mkdir(parents=True)
    Path(ADMIN, FILE_NAME).touch()
    real_ns, gmtime = time.time_ns, time.gmtime

    def time_ns() -> int:
        machine = CURRENT.get()
        return real_ns() if machine is None else machine.wall.time_ns()

    time.time_ns, time.time = time_ns, lambda: time_ns() / 1e9
    time.gmtime = lambda at=None: gmtime(time.time() if at is None else at)
    os.urandom = random.Random(f"{seed}/urandom").randbytes
    trio.to_thread.run_sync = _run_in_thread
    trio.run = trio.from_thread.run = lambda *arguments: _COMMAND.get().run_in_simulator(*arguments)
    undelete.time = SimpleNamespace(sleep=lambda seconds: trio.run(trio.sleep, seconds))
    typer.echo = lambda text="", **_: _COMMAND.get().lines.append(str(text))
    Meter._display = lambda *_: None
    process.SystemPorts = lambda _directory: SimPorts(_machine(), _machine().life)
    S3Bucket.__new__ = _open_bucket


def _copy_membership() -> None:
    """Copy the machine's membership file to the real directory from which commands read it."""
    member = _machine().home.identity_path / "member"
    Path(ADMIN, "identity", "member").write_bytes(member.read_bytes())


def _machine() -> Machine:
    return CURRENT.get()


async def _run_in_thread(function: Any, *arguments: Any, **_options: Any) -> Any:
    return await SimThreads(_machine(), _machine().life).run(function, *arguments)


def _open_bucket(_class: type, bucket: str, prefix: str, *_: Any, **_options: Any) -> SimBucket:
    return SimBucket(_machine().network.s3, f"{bucket}/{prefix}/", _machine().life)
