import contextlib
import os
import shutil
import signal
from pathlib import Path

import pytest

from tests.system.cluster import Cluster, full, run

REASON = None
if os.geteuid() != 0:
    REASON = "needs root"
elif not Path("/dev/fuse").exists():
    REASON = "needs /dev/fuse"

TOGETHER = (
    "bindings", "locks", "permissions", "programs", "races", "remount", "two_mounts",
    "workloads", "s3", "signals", "umount", "chattr", "credentials",
)  # fmt: skip
"""Modules that leave a cluster as they found it, except for files: they come last and share one.

None of them shuts members out or changes the volume's key.
"""


def pytest_collection_modifyitems(items):
    for item in items:
        if "tests/system" in str(item.fspath) and REASON:
            item.add_marker(pytest.mark.skip(reason=REASON))
    items.sort(key=lambda item: _place(item.module.__name__))


def _place(module):
    """Give a module's place among those that share a cluster; -1: it is none of them."""
    name = module.removeprefix("tests.system.test_")
    return TOGETHER.index(name) if name in TOGETHER else -1


@contextlib.contextmanager
def running(base, *options):
    """Run a cluster of three meta and three storage nodes, mounted, in a directory of its own."""
    made = Cluster(base / "state", base / "mnt")
    try:
        made.up(*options)
        yield made
    finally:
        made.down()
        if not os.path.ismount(made.mount):
            shutil.rmtree(base, ignore_errors=True)


@pytest.fixture(scope="session", autouse=True)
def memory(tmp_path_factory):
    """Keep what `cfs up` remembers for its user out of the home of who runs the tests."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("home"))


@pytest.fixture(scope="session")
def everyones(tmp_path_factory):
    with running(tmp_path_factory.mktemp("cluster"), "--newest-level") as made:
        yield made


@pytest.fixture(scope="module")
def cluster(request, tmp_path_factory):
    """A cluster for the module: the one that many share, or one that ends with it.

    A module that moves placement groups may say how many there are, `GROUPS`; any may add
    `OPTIONS` of `cfs up`.
    """
    if _place(request.module.__name__) >= 0:
        shared = request.getfixturevalue("everyones")
        yield shared
        run("find", shared.mount, "-mindepth", "1", "-delete", timeout=full(1800, 120))
        return
    groups = getattr(request.module, "GROUPS", 1024)
    options = getattr(request.module, "OPTIONS", ())
    with running(tmp_path_factory.mktemp("cluster"), "--groups", groups, *options) as made:
        yield made


@pytest.fixture
def stopped(cluster):
    """Stop every metadata node, once the body calls for it."""
    pids = [cluster.pid(name) for name in cluster.nodes("meta")]

    def stop():
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)

    def go():
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    yield stop, go
    go()
