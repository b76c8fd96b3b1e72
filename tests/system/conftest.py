import contextlib
import os
import random
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from tests.system.cluster import FEW_GROUPS, Cluster, full, run
from tests.system.sharing import position

REASON = None
if os.geteuid() != 0:
    REASON = "needs root"
elif not Path("/dev/fuse").exists():
    REASON = "needs /dev/fuse"

_SHARED = pytest.StashKey[tuple[contextlib.ExitStack, Cluster]]()


def pytest_collection_modifyitems(items):
    for item in items:
        if "tests/system" in str(item.fspath) and REASON:
            item.add_marker(pytest.mark.skip(reason=REASON))
    items.sort(key=_position)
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


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item, nextitem):
    """Stop the shared cluster after its last test, because even an idle one takes CPU time."""
    try:
        return (yield)
    finally:
        if _SHARED in item.session.stash and (nextitem is None or _position(nextitem) < 0):
            stack, _ = item.session.stash[_SHARED]
            del item.session.stash[_SHARED]
            stack.close()


def _position(node):
    return position(node.nodeid.partition("::")[0])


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


def _shared_cluster(session, tmp_path_factory):
    if _SHARED not in session.stash:
        stack = contextlib.ExitStack()
        session.addfinalizer(stack.close)  # for an interrupted run
        instance = stack.enter_context(running(tmp_path_factory.mktemp("cluster")))
        session.stash[_SHARED] = stack, instance
    return session.stash[_SHARED][1]


@pytest.fixture(scope="module")
def cluster(request, tmp_path_factory):
    """The test module's cluster: the shared one, or a private one that ends with the module.

    A module can set `GROUPS` to the number of placement groups, and `OPTIONS` to further options of
    `cfs up`.
    """
    if _position(request.node) >= 0:
        shared = _shared_cluster(request.session, tmp_path_factory)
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
