"""A real cluster for a test: real processes started by the `cfs` command, real mounts.

Everything goes through the command line an operator has; what a test ends, it started.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from cfs.fs.gate.attachment import device_of
from tests.contract import offers
from tests.system.warm import Warm

FULL = bool(os.environ.get("CFS_FULL_SIZE"))
LENIENT = 1 if FULL else 5
"""CI allows five times the bound."""


def full(size, cut):
    """Choose a size: the real one for `make acceptance`, a cut one for CI."""
    return size if FULL else cut


FEW_GROUPS = full(1024, 128)
"""Placement groups where they are moved: each costs some time."""

RELEASE_MOUNTS = "umount --all --types fuse.cfs --lazy --internal-only --no-canonicalize --no-mtab"
"""Run first in a new private mount namespace, whose copies of mounts keep their daemons alive."""


def run(*words, check=True, timeout=120, **options):
    """Run a program; give its completed process with text output."""
    command = [str(word) for word in words]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=timeout, check=False, **options
    )
    return checked(done) if check else done


def cfs(*arguments, check=True, timeout=120):
    """Run the cfs command; give its completed process with text output."""
    done = _warm().run([str(word) for word in arguments], timeout=timeout)
    return checked(done) if check else done


def answer(*arguments, **options):
    """Do the same with `--json`, and see that the answer has every field it ever had."""
    done = cfs(*arguments, "--json", **options)
    offers.check_answers(offers.command_of(arguments), done.stdout)
    return done


_warm = functools.cache(Warm)


def checked(done):
    if done.returncode:
        raise AssertionError(f"{done.args} gave {done.returncode}: {done.stdout}{done.stderr}")
    return done


def let_others_in(*paths):
    """Open to every user the directories above `paths` that pytest made for itself alone."""
    temporary = Path(tempfile.gettempdir())
    for above in {above for path in paths for above in path.parents}:
        if temporary in above.parents and above.owner() == "root":
            above.chmod(0o755)


def until(condition, *, seconds, what):
    """Poll until `condition()` holds; its last value."""
    deadline = time.monotonic() + seconds
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > deadline:
            said = what() if callable(what) else what
            raise AssertionError(f"not within {seconds} s: {said}")
        time.sleep(0.1)


class Cluster:
    """`cfs up` in a directory of its own; `command` is the program that it is looked after with."""

    def __init__(self, state: Path, mount: Path, command=cfs):
        self.state = state
        self.mount = mount
        self.cfs = command
        self._mounts: list[Path] = []

    def _answer(self, *words, **options):
        """Run a command; today's software answers with every field it ever had."""
        return (answer if self.cfs is cfs else self.cfs)(*words, **options)

    def up(self, *options):
        """Start what does not run; when that fails, the nodes' last lines are shown too."""
        words = ("--state", self.state, "--mount", self.mount, "--no-trial", *options)
        try:
            return self.cfs("up", *words, timeout=300)
        except AssertionError as error:
            error.add_note(self._logs())
            raise

    def _logs(self):
        said = []
        for log in sorted(self.state.glob("*/log/*.log")):
            said += [f"\n{log}:", *log.read_text(errors="replace").splitlines()[-8:]]
        return "\n".join(said)

    def down(self):
        """End every process and mount at once; what ends politely is tested where it matters."""
        self.kill_all()
        for mount in (self.mount, *self._mounts):
            while device_of(str(mount)) and not run("umount", "-il", mount, check=False).returncode:
                pass  # one may lie upon another that is dead

    def nodes(self, prefix=""):
        """Names of node directories with that prefix: meta1, storage1, client..."""
        found = [p.name for p in self.state.iterdir() if (p / "cfs.toml").exists()]
        return sorted(n for n in found if n.startswith(prefix))

    def pid(self, name):
        with contextlib.suppress(OSError, ValueError, IndexError):
            return int((self.state / name / "run.pid").read_text().split()[0])
        return None

    def kill(self, name, number=signal.SIGKILL):
        pid = self.pid(name)
        assert pid, f"{name} is not running"
        os.kill(pid, number)

    def kill_all(self):
        """kill -9 every process of the cluster at once, and see them gone."""
        for pid in self._processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        until(lambda: not self._processes(), seconds=30, what=f"{self.state} is left")

    def _processes(self):
        """Find our processes by their command lines: a node's own files may be unreadable."""
        found = []
        for entry in Path("/proc").iterdir():
            with contextlib.suppress(OSError, ValueError):
                words = (entry / "cmdline").read_bytes()
                if b"cfs.cli.main" in words and os.fsencode(self.state) + b"/" in words:
                    found.append(int(entry.name))
        return found

    def status(self):
        return json.loads(self.cfs("status", "--dir", self.state / "admin", "--json").stdout)

    def leads(self):
        """Count the groups that each running meta node leads, by name."""
        return {
            node["name"]: sum(g["role"] == "leader" for g in node["heartbeat"]["groups"])
            for node in self.status()["nodes"]
            if node["role"] == "meta" and node["heartbeat"]
        }

    def settle(self, *, seconds=60):
        """Wait until every node is in and every replica has applied what is committed."""
        seen = {}

        def settled():
            seen["why"] = _unsettled(self.status())
            return not seen["why"]

        until(settled, seconds=seconds, what=lambda: seen["why"])

    def join(self, name, *, directory=None, role="client"):
        """Make an identity unless it is there; give its directory."""
        directory = directory or self.state / f"client-{name}"
        if not directory.exists():
            admin = self.state / "admin"
            token = self.cfs("node", "token", "--dir", admin, "--role", role).stdout.strip()
            self.cfs("node", "join", "--token", token, "--dir", directory, "--name", name)
        return directory

    def second_mount(self, mount, *options, name=None, **identity):
        """Mount again as a client of its own, called as the mount point unless `name` is given."""
        mount.mkdir(parents=True, exist_ok=True)
        self._answer("mount", "--dir", self.join(name or mount.name, **identity), *options, mount)
        self._mounts.append(mount)
        return mount

    @contextlib.contextmanager
    def mounted(self, mount, *options, **identity):
        """Mount again for a while, as `second_mount` does."""
        try:
            yield self.second_mount(mount, *options, **identity)
        finally:
            self.cfs("umount", mount, check=False)
            run("umount", "-l", mount, check=False)

    def rss_anon(self, name):
        """Anonymous memory of a node's process, bytes."""
        for line in Path(f"/proc/{self.pid(name)}/status").read_text().splitlines():
            if line.startswith("RssAnon:"):
                return int(line.split()[1]) * 1024
        raise AssertionError("no RssAnon")


def _unsettled(status):
    """Say what in a status is not as it should be at rest; empty when all is well."""
    said = [f"{n['name']} is {n['state']}" for n in status["nodes"] if n["state"] != "in"]
    reached: dict[int, set[int]] = {}
    for node in status["nodes"]:
        for group in (node["heartbeat"] or {"groups": ()})["groups"]:
            name = f"group {group['group']} on {node['name']}"
            if group["applied"] != group["committed"]:
                said.append(f"{name} applied {group['applied']} of {group['committed']}")
            reached.setdefault(group["group"], set()).add(group["committed"])
    said += [f"group {g} is committed to {at}" for g, at in reached.items() if len(at) > 1]
    if status["health"] != "ok":
        said.append(f"{status['health']}: {status['problems']}")
    return "; ".join(said)
