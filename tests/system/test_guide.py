"""The three-machine guide and the two-site example work exactly as written.

Their commands run unmodified on emulated machines, each with its own network, process and mount
namespaces, and an overlay of the host's root. The installation steps common to all machines run
once. `systemctl` is a stand-in that starts the command of an installed unit.
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.chaos.guard import Guard
from tests.chaos.wires import Wires, sh
from tests.guests.software import build_package
from tests.system.cluster import RELEASE_MOUNTS, until

TOP = Path(__file__).parents[2]
GUIDE = TOP / "docs/install.md"
FROM_SOURCE = TOP / "docs/install-from-source.md"
SITES = TOP / "examples/two_sites.md"
SOURCES = ("cfs", "docs", "examples", "man", "packaging")
SITE_STATE = "exec 2>&1; cfs site status; cfs status; ls -l /cfs; tail /var/log/cfs-*.log"
TIMEOUT_S = 120
UNREACHABLE = re.compile("NewConnectionError|name resolution|ConnectTimeout|ProxyError")
ENVIRONMENT = {
    **{k: v for k, v in os.environ.items() if not k.startswith(("CFS", "PYTHON", "XDG"))},
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "DEBIAN_FRONTEND": "noninteractive",
    "PIP_CONSTRAINT": "/mnt/requirements.lock",
    "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    "PIP_NO_COMPILE": "1",  # compiling everything is slower than compiling on demand
}

SYSTEMCTL = """#!/bin/sh
for unit in "$@"; do
  file=/usr/local/lib/systemd/system/$unit.service
  [ -e "$file" ] || file=/lib/systemd/system/$unit.service
  [ -e "$file" ] || continue
  sed -n 's/^ExecStartPre=-//p' "$file" | sh
  command=$(sed -n 's/^ExecStart=//p' "$file")
  setsid sh -c "until $command; do sleep 1; done" </dev/null >"/var/log/$unit.log" 2>&1 &
done
# systemd returns only once the mount is ready.
case "$*" in *cfs-mount*) timeout 60 sh -c 'until mountpoint -q /cfs; do sleep 0.2; done' ;; esac
"""
BEGIN = f"""
{RELEASE_MOUNTS}
set -e
cd "$1"
mount -t overlay overlay -o "lowerdir=$2,upperdir=$1/upper,workdir=$1/work" root
for shared in /dev /sys; do mount --rbind "$shared" "root$shared"; done
mount -t proc proc root/proc
mount --bind "$3" root/mnt
# Commands take this process's root and working directory, so it is ready only once both are set.
exec chroot root sh -c "cd /mnt && echo ready && exec sleep infinity"
"""


class Machine:
    """An emulated machine on an overlay file system; it stops when its init process exits."""

    def __init__(self, files, lower, package, *, inside=(), hosts=""):
        self.files = files
        files.mkdir()
        sh("mount", "-t", "tmpfs", "tmpfs", files)  # an overlay cannot be another's upper layer
        for name in ("work", "root", "upper/etc", "upper/var/lib/cfs", "upper/usr/local/sbin"):
            (files / name).mkdir(parents=True)
        (files / "upper/etc/hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
        shutil.copy("/etc/resolv.conf", files / "upper/etc")
        stand_in = files / "upper/usr/local/sbin/systemctl"
        stand_in.write_text(SYSTEMCTL)
        stand_in.chmod(0o755)
        args = [
            "setpriv",
            "--pdeathsig",
            "KILL",
            *inside,
            "unshare",
            "--mount",
            "--propagation",
            "private",
            "--pid",
            "--fork",
            "--kill-child",
            "sh",
            "-c",
            BEGIN,
            "sh",
            files,
            lower,
            package,
        ]
        self._first = subprocess.Popen(
            list(map(str, args)), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        if self._first.stdout.readline() != "ready\n":
            pytest.skip(f"needs an overlay of /: {self._first.stderr.read()}")
        children = Path(f"/proc/{self._first.pid}/task/{self._first.pid}/children")
        self._pid = children.read_text().strip()

    def type(self, line, stdin="", *, check=True):
        """Run a command from the installation guide with input `stdin`, and return its output."""
        done = subprocess.run(
            ["nsenter", "-t", self._pid, "-m", "-n", "-p", "-r", "-w", "sh", "-c", line],
            input=stdin,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
            env=ENVIRONMENT,
        )
        if UNREACHABLE.search(done.stderr):
            pytest.skip("needs a package index")
        assert not (check and done.returncode), f"{line}\n{done.stdout}{done.stderr}{self._logs()}"
        return done.stdout

    def _logs(self):
        logs = (self.files / "upper/var/log").glob("cfs-*.log")
        return "".join(f"\n{log.name}: {log.read_text()[-2000:]}" for log in logs)

    def end(self):
        """Kill an emulated test machine's processes, keeping its files."""
        self._first.kill()
        self._first.wait()


def build(base):
    """Build the wheel from an sdist of copied sources, so no stale build output gets in."""
    package, source = base / "package", base / "source"
    for name in SOURCES:
        ignored = shutil.ignore_patterns("__pycache__")
        shutil.copytree(TOP / name, source / name, symlinks=True, ignore=ignored)
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(TOP / name, source)
    archive = "from setuptools import build_meta; build_meta.build_sdist('..')"
    sh("env", "-C", source, sys.executable, "-c", archive)
    sh(
        sys.executable,
        "-m",
        "pip",
        "wheel",
        "--no-deps",
        "--no-build-isolation",
        "--wheel-dir",
        package,
        *base.glob("cfs-*.tar.gz"),
    )
    pins = re.sub(r" \\\n +--hash=\S+", "", (TOP / "requirements.lock").read_text())
    (package / "requirements.lock").write_text(pins)  # with hashes the package would need one, too
    return package


def lines_of(page):
    """Extract a guide's shell commands, each with the names of the machines that run it."""
    return re.findall(r"^    ([abc]+)# (.*)$", page.read_text(), re.MULTILINE)


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    with installed_by(GUIDE, tmp_path_factory.mktemp("installed") / "image") as result:
        yield result


@contextlib.contextmanager
def installed_by(page, base):
    """Run a page's steps for all machines; yield the package and the resulting overlay layer."""
    base.mkdir()
    with Guard(Wires(()).space(""), base):
        package = build(base) if page == FROM_SOURCE else build_package(base / "package").parent
        image = Machine(base / "image", "/", package)
        try:
            for machines, line in lines_of(page):
                if machines == "abc":
                    image.type(line)
        finally:
            image.end()
        yield package, f"{image.files}/upper"


@contextlib.contextmanager
def running(names, installed, base):
    """Start networked test machines that have CFS installed, and yield them by name."""
    package, upper = installed
    base.mkdir()
    wires = Wires(names)
    with Guard(wires.space(""), base), contextlib.ExitStack() as ending:
        wires.make()
        hosts = "".join(f"{address} {name}.example\n" for name, address in wires.address.items())
        machines = {}
        for name in names:
            machines[name] = Machine(
                base / name, f"{upper}:/", package, inside=wires.inside(name), hosts=hosts
            )
            ending.callback(machines[name].end)
        yield machines


@pytest.mark.acceptance
def test_the_guide_creates_a_cluster_in_ten_commands(installed, tmp_path):
    assert sum(len(machines) for machines, _ in lines_of(GUIDE)) <= 10
    follow_the_guide(installed, tmp_path)


@pytest.mark.acceptance
def test_the_guide_works_after_an_installation_from_source(tmp_path):
    with installed_by(FROM_SOURCE, tmp_path / "image") as installed:
        follow_the_guide(installed, tmp_path)


def follow_the_guide(installed, tmp_path):
    with running(("a", "b", "c"), installed, tmp_path / "machines") as machines:
        output = ""
        for name, line in lines_of(GUIDE):
            if name != "abc":
                output = machines[name].type(line, output)
        assert_usable(machines)


@pytest.mark.acceptance
def test_two_sites_change_roles(installed, tmp_path):
    with running(("a", "b"), installed, tmp_path / "machines") as machines:
        output = ""
        for name, line in lines_of(SITES):
            if line == "cfs site list":  # within a minute, the page says
                until(
                    lambda: machines["b"].type("cat /cfs/hello", check=False) == "written at a\n",
                    seconds=60,
                    what=lambda: machines["b"].type(SITE_STATE, check=False),
                )
            output = machines[name].type(line, output)
        assert output == "written at a\nwritten at b\n"


def assert_usable(machines):
    def status():
        return json.loads(machines["a"].type("cfs status --json", check=False) or "{}")

    until(lambda: status().get("health") == "ok", seconds=60, what=lambda: status()["problems"])
    for machine in machines.values():
        until(
            lambda m=machine: m.type("mountpoint -q /cfs && echo it is", check=False),
            seconds=30,
            what="a mount",
        )
    machines["a"].type("echo hello >/cfs/file")
    assert {machine.type("cat /cfs/file") for machine in machines.values()} == {"hello\n"}
