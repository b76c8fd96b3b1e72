"""Machines as network namespaces on one private bridge, with no route to anywhere else.

A namespace has no name; it ends with its last process.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.system.cluster import run

SUBNET = "192.0.2.0/24"
_CLONE_NEWNET = 0x40000000


def address_of(number):
    return f"192.0.2.{number}"


class Host:
    """A network namespace and the processes started in it. The first host owns the bridge."""

    def __init__(self, stack: contextlib.ExitStack, number: int, hub=None):
        self.address = address_of(number)
        self._stack = stack
        holder = subprocess.Popen(
            ["unshare", "--net", "sh", "-c", "echo; read _"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        stack.enter_context(holder)
        assert holder.stdout.readline(), "cannot create a network namespace"
        self._namespace = Path(f"/proc/{holder.pid}/ns/net")
        self._enter = ("nsenter", f"--net={self._namespace}")
        if hub is None:
            self.ip("link add eth0 address 02:00:00:00:00:01 type bridge")
        else:
            hub.ip(
                f"link add port{number} type veth peer name eth0 netns {holder.pid}",
                f"link set port{number} master eth0 up",
            )
        self.ip("link set lo up", f"address add {self.address}/24 dev eth0", "link set eth0 up")

    def run(self, *args, **options):
        return run(*self._enter, *args, **options)

    def ip(self, *commands):
        return self.run("ip", "-batch", "-", input="\n".join(commands) + "\n").stdout

    def start(self, *args, log: Path):
        """Start a program, whose process group is killed when the stack closes."""
        with log.open("ab") as output:
            process = subprocess.Popen(
                [*self._enter, *map(str, args)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._stack.callback(kill, process)
        return process

    def at_exit(self, function):
        """Call a function when the stack closes."""
        self._stack.callback(function)

    def call(self, function, *args, **options):
        """Call a function in a thread whose new sockets and child processes belong to this host."""

        def inside():
            with self._namespace.open() as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), _CLONE_NEWNET) == 0
            return function(*args, **options)

        with ThreadPoolExecutor(1) as pool:
            return pool.submit(inside).result()

    def listens(self, port):
        return bool(self.run("ss", "-Hltn", f"sport = :{port}").stdout)


def kill(process):
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait(60)
