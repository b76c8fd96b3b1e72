"""Podman and runc in private namespaces, so that they change nothing on this machine."""

import contextlib
import shutil

import pytest

from tests.system.namespaces import namespaces

NEEDED = pytest.mark.skipif(not all(map(shutil.which, ("podman", "runc"))), reason="needs podman")
_SETUP = """
for private in /run /dev/shm /var/lib; do mount -t tmpfs tmpfs $private; done
ip link set lo up
"""


class Podman:
    """A container engine. `beside` runs a program on the loopback interface of its containers."""

    def __init__(self, directory, beside):
        self.directory = directory
        self.beside = beside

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
    with namespaces(["--net"], _SETUP) as beside:
        engine = Podman(directory, beside)
        try:
            yield engine
        finally:
            engine("rm", "--all", "--force", "--time=0", check=False)
