"""Podman and runc in private namespaces, so that they change nothing on this machine."""

import contextlib
import shutil
import subprocess

import pytest

from tests.system.cluster import RELEASE_MOUNTS, run

NEEDED = pytest.mark.skipif(not all(map(shutil.which, ("podman", "runc"))), reason="needs podman")
_SETUP = f"""
{RELEASE_MOUNTS}
for private in /run /dev/shm /var/lib; do mount -t tmpfs tmpfs $private; done
ip link set lo up
echo ready
exec cat
"""


class Podman:
    """A container engine whose containers share a private loopback interface with `beside`."""

    def __init__(self, directory, holder):
        self.directory = directory
        self._holder = holder

    def beside(self, *command, **options):
        """Run a program of this machine in the engine's namespaces."""
        enter = ("nsenter", f"--target={self._holder}", "--mount", "--net")
        return run(*enter, *command, **{"timeout": 600, **options})

    def __call__(self, *words, **options):
        storage = (f"--root={self.directory}", "--runroot=/run/root", "--tmpdir=/run/tmp")
        engine = ("--storage-driver=overlay", "--runtime=runc", "--cgroup-manager=cgroupfs")
        return self.beside("podman", *storage, *engine, "--events-backend=none", *words, **options)

    def run(self, *words, **options):
        """Start a container from a local image."""
        isolation = ("--pull=never", "--network=host", "--cgroups=no-conmon", "--cgroup-parent=.")
        limits = ("--ulimit=nofile=1024", "--ulimit=nproc=4096", "--log-driver=k8s-file")
        return self("run", *isolation, *limits, *words, **options)


@contextlib.contextmanager
def podman(directory):
    """Yield an engine that keeps its images and volumes in `directory`."""
    command = ["unshare", "--mount", "--net", "sh", "-ec", _SETUP]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"ready\n"
        engine = Podman(directory, holder.pid)
        try:
            yield engine
        finally:
            engine("rm", "--all", "--force", "--time=0", check=False)
