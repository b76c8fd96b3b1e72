"""A real cluster for a test: real processes started by the `cfs` command, real mounts.

Everything goes through the operator's command line. A test stops only processes that it started.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from cfs.fs.gateway.fuse.attachment import device_of
from cfs.fs.node.daemons import all_daemons, keeper_of
from cfs.fs.node.processes import alive, lingers
from tests.contract import offers
from tests.system.warm import Warm

FULL = bool(os.environ.get("CFS_FULL_SIZE"))
"""Whether inputs have their full size, as in `make rotation`."""
ALL_CASES = FULL or bool(os.environ.get("CFS_ALL_CASES"))
"""Whether tests take their rare steps too, as in `make acceptance`."""
LENIENT = 1 if FULL else 5
"""The factor for time limits: only `make rotation` runs one module at a time."""


def full(size, cut):
    """Return a test's full size under `make rotation`, and otherwise the reduced one."""
    return size if FULL else cut


FEW_GROUPS = full(1024, 128)
"""Placement group count for tests that move groups, since each move takes time."""

LIGHT = full((), ("--meta", 1, "--shards", 3))
"""Options of `cfs up` for tests whose subject is not the replication of metadata."""

RELEASE_MOUNTS = "umount --all --types fuse.cfs --lazy --internal-only --no-canonicalize --no-mtab"
"""A command that releases inherited mounts in a new private mount namespace.

Run it first, because the namespace's copies of mounts keep their daemons alive.
"""


def run(*args, check=True, timeout=120, **options):
    """Run a program and return its completed process with text output."""
    command = [str(word) for word in args]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=timeout, check=False, **options
    )
    return checked(done) if check else done


def cfs(*arguments, check=True, timeout=120):
    """Run the cfs command and return its completed process with text output."""
    done = _warm().run([str(word) for word in arguments], timeout=timeout)
    return checked(done) if check else done


def cfs_as(uid, *arguments):
    """Run the cfs command as another user, and return its completed process.

    The user reaches the modules through descriptors, because a checkout in /root is closed to it.
    """
    program = f"""if True:
        import os, sys, sysconfig
        places = {str(Path(__file__).parents[2])!r}, sysconfig.get_path("purelib")
        sys.path[:0] = [f"/proc/self/fd/{{os.open(place, os.O_PATH)}}" for place in places]
        os.setgid({uid}); os.setuid({uid})
        from cfs.cli.main import main
        main()
    """
    return run(sys.executable, "-P", "-c", program, *arguments, check=False)


def cfs_json(*arguments, **options):
    """Run the cfs command with `--json` and check that no published field is missing."""
    done = cfs(*arguments, "--json", **options)
    offers.check_answers(offers.command_of(arguments), done.stdout)
    return done


@functools.cache
def _warm():
    """Return the fork server. At full size every daemon really starts, with its own memory."""
    return Warm(daemons=not FULL)


def checked(done):
    if done.returncode:
        raise AssertionError(f"{done.args} gave {done.returncode}: {done.stdout}{done.stderr}")
    return done


def make_accessible(*paths):
    """Make pytest's private parent directories of `paths` accessible to all users."""
    temporary = Path(tempfile.gettempdir())
    for parent in {parent for path in paths for parent in path.parents}:
        if temporary in parent.parents and parent.owner() == "root":
            parent.chmod(0o755)


@contextlib.contextmanager
def paused(pid):
    """Stop a process for the duration of the block."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def until(condition, *, seconds, what):
    """Poll until `condition()` is true, and return its value.

    In a long wait, a condition that runs a command is polled less often, or it would use a core.
    """
    began = time.monotonic()
    while True:
        asked = time.monotonic()
        value = condition()
        if value:
            return value
        now = time.monotonic()
        if now > began + seconds:
            description = what() if callable(what) else what
            raise AssertionError(f"not within {seconds} s: {description}")
        time.sleep(max(0.1, min((now - began) / 10, 3 * (now - asked), 1.0)))


def keeper_pid(mount):
    """Return the process that restarts a mount's daemon, waiting for it to start."""
    return until(lambda: keeper_of(mount), seconds=30, what=f"a keeper holds {mount}")


class Cluster:
    """A `cfs up` cluster in its own directory, managed with the program `command`."""

    def __init__(self, state: Path, mount: Path, command=cfs):
        self.state = state
        self.mount = mount
        self.cfs = command
        self._mounts: list[Path] = []

    def _answer(self, *args, **options):
        """Run a command, checking its JSON fields if the cluster uses the current software."""
        return (cfs_json if self.cfs is cfs else self.cfs)(*args, **options)

    def up(self, *options):
        """Start all stopped processes; on failure, attach the ends of the nodes' logs."""
        args = ("--state", self.state, "--mount", self.mount, "--no-trial", *options)
        try:
            return self.cfs("up", *args, timeout=300)
        except AssertionError as error:
            error.add_note(self._logs())
            raise

    def _logs(self):
        lines = []
        for log in sorted(self.state.glob("*/log/*.log")):
            lines += [f"\n{log}:", *log.read_text(errors="replace").splitlines()[-8:]]
        return "\n".join(lines)

    def warnings(self, count=30):
        """Return the newest warnings and errors in the logs of all nodes and mounts."""
        lines = sorted(
            f"{line} node={log.parents[1].name}"
            for log in self.state.glob("*/log/*.log")
            for line in log.read_text(errors="replace").splitlines()
            if any(f" level={level} " in line for level in ("warning", "error", "critical"))
        )
        return "\n".join(lines[-count:])

    def down(self):
        """Kill every process and detach every mount; other tests cover graceful shutdown."""
        self.kill_all()
        for mount in (self.mount, *self._mounts):
            while device_of(str(mount)) and not run("umount", "-il", mount, check=False).returncode:
                pass  # a mount may be stacked on a dead one

    def nodes(self, prefix=""):
        """Return the node directory names that start with `prefix`, such as meta1."""
        names = [p.name for p in self.state.iterdir() if (p / "cfs.toml").exists()]
        return sorted(n for n in names if n.startswith(prefix))

    def pid(self, name):
        with contextlib.suppress(OSError, ValueError, IndexError):
            return int((self.state / name / "run.pid").read_text().split()[0])
        return None

    def kill(self, name, number=signal.SIGKILL):
        pid = self.pid(name)
        assert pid, f"{name} is not running"
        os.kill(pid, number)

    def kill_machine(self, name, mount):
        """Kill a mount's keeper and daemon, so that no other daemon takes over."""
        for pid in (keeper_pid(mount), self.pid(name)):
            os.kill(pid, signal.SIGKILL)

    def kill_all(self):
        """Send SIGKILL to every process of the cluster and wait for them to exit."""
        nodes = set(self._processes()) - {daemon.pid for daemon in all_daemons()}
        for pid in self._processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        until(  # a command line disappears before its process has released its files
            lambda: not self._processes() and not any(alive(pid) or lingers(pid) for pid in nodes),
            seconds=30,
            what=f"the processes of {self.state} exit",
        )

    def _processes(self):
        """Return the pids of the test cluster's processes, found by their command lines.

        A node's own files may be unreadable.
        """
        pids = []
        for entry in Path("/proc").iterdir():
            with contextlib.suppress(OSError, ValueError):
                cmdline = (entry / "cmdline").read_bytes()
                if b"cfs.cli.main" in cmdline and os.fsencode(self.state) + b"/" in cmdline:
                    pids.append(int(entry.name))
        return pids

    def status(self):
        return json.loads(self.cfs("status", "--dir", self.state / "admin", "--json").stdout)

    def leads(self):
        """Count the Raft groups that each running meta node leads, by name."""
        return {
            node["name"]: sum(g["role"] == "leader" for g in node["heartbeat"]["groups"])
            for node in self.status()["nodes"]
            if node["role"] == "meta" and node["heartbeat"]
        }

    def settle(self, *, seconds=60):
        """Wait until all nodes are in service and all replicas have applied every commit."""
        seen = {}

        def settled():
            seen["why"] = _unsettled(self.status())
            return not seen["why"]

        until(settled, seconds=seconds, what=lambda: seen["why"])

    def join(self, name, *, directory=None, role="client", options=()):
        """Join a client to the cluster if necessary, and return its directory."""
        directory = directory or self.state / f"client-{name}"
        if not directory.exists():
            admin = self.state / "admin"
            made = self.cfs("node", "token", "--dir", admin, "--role", role, *options)
            token = made.stdout.strip()
            self.cfs("node", "join", "--token", token, "--dir", directory, "--name", name)
        return directory

    def second_mount(self, mount, *options, name=None, **identity):
        """Mount as a separate client, named after the mount point unless `name` is given."""
        mount.mkdir(parents=True, exist_ok=True)
        self._answer("mount", "--dir", self.join(name or mount.name, **identity), *options, mount)
        self._mounts.append(mount)
        return mount

    @contextlib.contextmanager
    def mounted(self, mount, *options, **identity):
        """Mount as a separate client for the duration of the block."""
        try:
            yield self.second_mount(mount, *options, **identity)
        finally:
            self.cfs("umount", mount, check=False)
            run("umount", "-l", mount, check=False)

    def rss_anon(self, name):
        """Return the anonymous memory of a node's process, in bytes."""
        for line in Path(f"/proc/{self.pid(name)}/status").read_text().splitlines():
            if line.startswith("RssAnon:"):
                return int(line.split()[1]) * 1024
        raise AssertionError("no RssAnon")


def _unsettled(status):
    """Describe why a status is not that of a healthy, idle cluster; empty if it is."""
    problems = [f"{n['name']} is {n['state']}" for n in status["nodes"] if n["state"] != "in"]
    reached: dict[int, set[int]] = {}
    for node in status["nodes"]:
        for group in (node["heartbeat"] or {"groups": ()})["groups"]:
            name = f"group {group['group']} on {node['name']}"
            if group["applied"] != group["committed"]:
                problems.append(f"{name} applied {group['applied']} of {group['committed']}")
            reached.setdefault(group["group"], set()).add(group["committed"])
    problems += [f"group {g} is committed to {at}" for g, at in reached.items() if len(at) > 1]
    if status["health"] != "ok":
        problems.append(f"{status['health']}: {status['problems']}")
    return "; ".join(problems)
