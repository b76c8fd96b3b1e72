"""Starts and stops the file systems that the benchmark compares.

Each system returns a directory to work in, stops exactly the processes that it started, and keeps
its state in its own directory.
"""

from __future__ import annotations

import importlib.metadata
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Protocol

import pyfuse3

from cfs.fs.node import processes
from tests.upgrade.software import earlier

COMMAND_S = 90
BUILD_S = 3600
CFS = [sys.executable, "-m", "cfs.cli.main"]
UNMOUNT_S = 20


class SystemFailedError(Exception):
    """A compared system did not start or stop."""


class System(Protocol):
    """A file system under benchmark."""

    key: str
    label: str
    fsync: str

    def start(self) -> Path: ...

    def another(self, number: int) -> Path:
        """Create an additional client mount, which `stop` also removes."""
        ...

    def stop(self) -> None: ...

    def version(self) -> str: ...


def run(*words, check=True, timeout_s=COMMAND_S):
    """Run a command and return its output. Raises SystemFailedError with its error text."""
    done = subprocess.run(
        [str(w) for w in words], capture_output=True, text=True, timeout=timeout_s, check=False
    )
    if check and done.returncode:
        message = (done.stderr or done.stdout).strip()
        raise SystemFailedError(
            f"'{' '.join(map(str, words))}' ended with {done.returncode}: {message}"
        )
    return done.stdout


def until(condition, what, timeout_s=30.0):
    """Wait for `condition`; raises SystemFailedError naming `what`."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise SystemFailedError(f"{what} in {timeout_s:.0f} s")
        time.sleep(0.05)


def package_version(name):
    """Return the version of a Debian package, or ''."""
    return run("dpkg-query", "-W", "-f=${Version}", name, check=False).strip()


def unmount(mountpoint):
    """Unmount a FUSE file system if it is mounted, and disconnect it if it is busy or hangs."""
    if f" {Path(mountpoint).absolute()} " not in Path("/proc/self/mounts").read_text():
        return
    try:
        run("umount", "--no-canonicalize", mountpoint, timeout_s=UNMOUNT_S)
    except (SystemFailedError, subprocess.TimeoutExpired):
        run("umount", "--no-canonicalize", "--force", "--lazy", mountpoint, check=False)


class Local:
    """The baseline: a plain directory on the disk that all other systems use."""

    key = "local"
    fsync = "one disk synced by its own file system; one copy"

    def __init__(self, state):
        self._directory = Path(state)
        self._directory.mkdir(parents=True, exist_ok=True)
        kind = run("stat", "-f", "-c", "%T", self._directory).strip()
        self.label = f"local ({'ext4' if kind == 'ext2/ext3' else kind})"

    def start(self):
        self._directory.mkdir(parents=True, exist_ok=True)
        return self._directory

    def another(self, _number):
        return self._directory

    def stop(self):
        shutil.rmtree(self._directory, ignore_errors=True)

    def version(self):
        return f"kernel {os.uname().release}"


class PassthroughMount:
    """The FUSE baseline: `bench.passthrough` mounted over a local directory."""

    key = "pass"
    label = "pass-through"
    fsync = "fsync of the file below; one copy"

    def __init__(self, state):
        self._state = Path(state)
        self._process = None

    def start(self):
        source, mountpoint = self._state / "src", self._state / "mnt"
        source.mkdir(parents=True, exist_ok=True)
        mountpoint.mkdir(exist_ok=True)
        words = [sys.executable, "-m", "bench.passthrough", str(source), str(mountpoint)]
        self._process = subprocess.Popen(words, cwd=Path(__file__).parents[1])
        until(lambda: os.path.ismount(mountpoint), "the pass-through was not mounted")
        return mountpoint

    def another(self, _number):
        return self._state / "mnt"

    def stop(self):
        unmount(self._state / "mnt")
        if self._process is not None:
            try:
                self._process.wait(10)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait(5)
            self._process = None
        shutil.rmtree(self._state / "src", ignore_errors=True)

    def version(self):
        return f"pyfuse3 {pyfuse3.__version__}"


class Cfs:
    """CFS under benchmark: the existing mount, or else a fresh cluster for each run.

    fsbench writes the same bytes every time, so a reused cluster would deduplicate them.
    """

    key = "cfs"
    label = "CFS"
    command = CFS
    options = ()
    fsync = (
        "the bytes synced on k+m storage nodes (or, inline, in the metadata log) and the metadata "
        "synced by a majority of 3 metadata nodes, before it returns (traced once: 100 small ones "
        "gave 101 to 104 fdatasync on each metadata node)"
    )

    def __init__(self, state, mount):
        self._given, self._mount = Path(state), Path(mount)
        self._own = Path(state).absolute() / "bench" / self.key
        self.state = self._given
        self._cache = self._own.with_name("cache")
        self._more = []

    def start(self):
        if not os.path.ismount(self._mount):
            self.state = self._own
            words = ("--state", self.state, "--mount", self._mount, "--no-trial", *self.options)
            run(*self.command, "up", "--newest-level", *words, timeout_s=150)
        return self._mount

    def warmed_up(self, path):
        """Load a file into the disk cache of a new mount; return its path there, and the pid."""
        mount = self.another("-cache", "--cache-dir", self._cache)
        run(*self.command, "warmup", mount / path, timeout_s=600)
        return mount / path, self.pids()[mount.name]

    def another(self, number, *options):
        name = f"bench{number}"
        home, mount = self.state / name, self._mount.absolute().with_name(name)
        if not home.exists():
            token = run(
                *self.command, "node", "token", "--dir", self.state / "admin", "--role", "client"
            )
            words = ("--dir", home, "--name", name, "--token", token.strip())
            run(*self.command, "node", "join", *words)
        mount.mkdir(exist_ok=True)
        run(*self.command, "mount", "--dir", home, *options, mount)
        self._more.append(mount)
        return mount

    def stop(self):
        while self._more:
            try:
                run(*self.command, "umount", self._more[-1], timeout_s=UNMOUNT_S)
            except (SystemFailedError, subprocess.TimeoutExpired):
                run(*self.command, "umount", "--force", self._more[-1])
            self._more.pop().rmdir()
        shutil.rmtree(self._cache, ignore_errors=True)
        if self.state == self._own:
            run(*self.command, "down", "--state", self.state, timeout_s=180)
            shutil.rmtree(self._own, ignore_errors=True)
            self.state = self._given

    def version(self):
        tree = Path(__file__).parents[1]
        commit = run("git", "-C", tree, "describe", "--always", "--dirty", check=False).strip()
        return f"{importlib.metadata.version('cfs')} {commit}".strip()

    def pids(self):
        """Return the pid of each local cluster process, by node name."""
        pids = {}
        for path in sorted(self.state.glob("*/cfs.toml")):
            pid = processes.running(path.parent)
            if pid is not None:
                pids[path.parent.name] = pid
        return pids


class OneMaster(Cfs):
    """A fresh CFS cluster with one metadata node, for comparison with MooseFS."""

    key = "cfs1"
    label = "CFS, 1 metadata node"
    fsync = "as CFS, but for the metadata on its one node"
    options = ("--meta", "1")


class Checkout(Cfs):
    """A fresh CFS cluster that runs the software of a commit, or of a checkout that is set up."""

    def __init__(self, state, mount, tree):
        if Path(tree).is_dir():
            tree = Path(tree).absolute()
            python = [tree / ".venv" / "bin" / "python"]
        else:
            tree = built(str(tree), Path(state))
            python = ["env", f"PYTHONPATH={tree}", sys.executable]
        self.key, self.label = f"cfs-{tree.name}", f"CFS {tree.name}"
        self.command = [*python, "-P", "-m", "cfs.cli.main"]
        super().__init__(state, mount)

    def version(self):
        return run(*self.command, "--version").strip()


def built(commit, state):
    """Return a directory with a commit's modules and its engine, which is compiled only once.

    A commit whose engine has the same source as this checkout's uses the installed one.
    """
    git = "git", "-C", Path(__file__).parents[1]
    name = run(*git, "rev-parse", "--short=8", "--verify", f"{commit}^0", check=False).strip()
    if not name:
        sys.exit(f"{commit} is neither a commit nor the directory of a checkout")
    tree = state.absolute() / "bench" / name
    if (tree / "cfs_engine").exists():
        return tree
    tree.mkdir(parents=True, exist_ok=True)
    if not (tree / "cfs").exists():
        earlier(name, tree)
    if not run(*git, "diff", "--name-only", name, "--", "engine"):
        return tree
    print(f"building {commit} in {tree}", file=sys.stderr, flush=True)
    run(*git, "archive", "--output", tree / "engine.tar", name, "engine")
    run("tar", "--extract", "--directory", tree, "--file", tree / "engine.tar")
    target = f"PIP_TARGET={tree}", "PIP_IGNORE_INSTALLED=1"
    run("env", *target, "sh", tree / "engine/build.sh", "install", sys.prefix, timeout_s=BUILD_S)
    return tree


def pids_of(*names):
    """List the processes whose program is one of `names`."""
    pids = set()
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and _alive(entry.name):
            try:
                if (entry / "comm").read_text().strip() in names:
                    pids.add(int(entry.name))
            except OSError:
                continue
    return pids


def end(pids, timeout_s=10.0):
    """Stop processes with SIGTERM, and with SIGKILL after the timeout."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        for pid in list(pids):
            try:
                os.kill(pid, number)
            except ProcessLookupError:
                pids.discard(pid)
        deadline = time.monotonic() + timeout_s
        while pids and time.monotonic() < deadline:
            for pid in list(pids):
                if not _alive(pid):
                    pids.discard(pid)
            time.sleep(0.05)


def _alive(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in {"Z", "X"}
    except OSError:
        return False
