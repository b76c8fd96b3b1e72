import contextlib
import os
import random
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from tests.system.cluster import FEW_GROUPS, Cluster, full, run

REASON = None
if os.geteuid() != 0:
    REASON = "needs root"
elif not Path("/dev/fuse").exists():
    REASON = "needs /dev/fuse"

TOGETHER = (
    "bindings",
    "containers",
    "contention",
    "data_interface",
    "locks",
    "moved_directories",
    "permissions",
    "programs",
    "races",
    "remount",
    "revival",
    "two_mounts",
    "workloads",
    "s3",
    "signals",
    "umount",
    "chattr",
    "credentials",
)
"""Test modules that leave the cluster's setup unchanged, and so run last on a shared cluster.

None of them revokes members or rotates the volume key.
"""


def pytest_collection_modifyitems(items):
    for item in items:
        if "tests/system" in str(item.fspath) and REASON:
            item.add_marker(pytest.mark.skip(reason=REASON))
    items.sort(key=lambda item: _position(item.module.__name__))
    if seed := os.environ.get("CFS_SHUFFLE"):  # a module's tests stay together, on their cluster
        items.sort(key=lambda item: random.Random(seed + item.module.__name__).random())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Add the cluster's warnings to a failure, because its logs are deleted with it."""
    report = yield
    instance = item.funcargs.get("cluster") if report.failed else None
    if isinstance(instance, Cluster):
        report.sections.append(("Last warnings of the cluster", instance.warnings()))
    return report


def _position(module):
    """Return a test module's place in the run order on the shared test cluster, or -1."""
    name = module.removeprefix("tests.system.test_")
    return TOGETHER.index(name) if name in TOGETHER else -1


@contextlib.contextmanager
def running(base, *options):
    """Run a cluster of three meta and three storage nodes, mounted, in a directory of its own."""
    instance = Cluster(base / "state", base / "mnt")
    try:
        instance.up(*options)
        yield instance
    finally:
        instance.down()
        if not os.path.ismount(instance.mount):
            shutil.rmtree(base, ignore_errors=True)


@pytest.fixture(scope="session", autouse=True)
def memory(tmp_path_factory):
    """Keep the per-user state of `cfs up` out of the real home directory."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("home"))


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("cluster")) as instance:
        yield instance


@pytest.fixture(scope="module")
def cluster(request, tmp_path_factory):
    """The test module's cluster: the shared one, or a private one that ends with the module.

    A module can set `GROUPS` to the number of placement groups, and `OPTIONS` to further options of
    `cfs up`.
    """
    if _position(request.module.__name__) >= 0:
        shared = request.getfixturevalue("shared_cluster")
        yield shared
        run("find", shared.mount, "-mindepth", "1", "-delete", timeout=full(1800, 120))
        return
    groups = getattr(request.module, "GROUPS", FEW_GROUPS)
    options = getattr(request.module, "OPTIONS", ())
    with running(tmp_path_factory.mktemp("cluster"), "--groups", groups, *options) as instance:
        yield instance


@pytest.fixture
def stopped(cluster):
    """Functions that suspend and resume all metadata nodes; teardown resumes them."""
    pids = [cluster.pid(name) for name in cluster.nodes("meta")]

    def stop():
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)

    def resume():
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    yield stop, resume
    resume()


@pytest.fixture
def strand(stopped):
    """A function that suspends the metadata nodes, and leaves a write unstored in its mount.

    `prepare` obtains the leases that `write` needs. If they have lapsed again, as on a busy
    machine, the write waits for the cluster; both steps are then repeated.
    """
    stop, resume = stopped

    def attempt(prepare, write):
        for _ in range(10):
            prepare()
            stop()
            with ThreadPoolExecutor() as pool:
                writing = pool.submit(write)
                if wait([writing], timeout=2).done:
                    return writing.result()
                resume()
                writing.result()
        raise AssertionError("every write waited for the suspended cluster")

    return attempt
