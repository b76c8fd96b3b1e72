"""Fixtures: a cluster of the oldest supported release that holds every kind of record."""

import shutil

import pytest

from tests.system.cluster import FULL, Cluster, full
from tests.system.conftest import REASON, memory  # noqa: F401 - a fixture
from tests.unit.seeds import rotating
from tests.upgrade.contents import fill, nameless, pictures
from tests.upgrade.fleet import Fleet
from tests.upgrade.software import OLDEST, PREVIOUS, RELEASED, Missing, Software, earlier


@pytest.fixture(scope="session")
def new():
    """The CFS release to which the tests upgrade: the code in the git working tree."""
    return Software()


@pytest.fixture(scope="session")
def old(tmp_path_factory):
    """The CFS release from which the tests upgrade: the oldest one that is supported."""
    return _extract(OLDEST, tmp_path_factory)


@pytest.fixture(
    scope="session", params=[*rotating(*sorted(PREVIOUS.keys() - {RELEASED})), RELEASED]
)
def level(request):
    """The feature level of the earlier release."""
    return request.param


@pytest.fixture(scope="session")
def previous(level, tmp_path_factory):
    """The last release at an earlier feature level. It runs without the native engine."""
    return _extract(PREVIOUS.get(level, OLDEST), tmp_path_factory)


def _extract(commit, tmp_path_factory):
    if REASON:
        pytest.skip(REASON)
    try:
        return earlier(commit, tmp_path_factory.mktemp("old"))
    except Missing as reason:
        pytest.skip(str(reason))


@pytest.fixture
def clusters(tmp_path):
    """A function that starts a cluster in a named directory, with given software and options."""
    started = []

    def start(name, software, *options):
        started.append(Cluster(tmp_path / name / "state", tmp_path / name / "mnt", software.cfs))
        started[-1].up(*options)
        return started[-1]

    yield start
    for cluster in started:
        cluster.down()
    shutil.rmtree(tmp_path, ignore_errors=True)


@pytest.fixture(scope="module")
def fleet(old, tmp_path_factory):
    """An old-release cluster with test data: 3 metadata nodes, 3 storage nodes and 2 mounts.

    At full size, it also has a storage node that was drained, and a reader's mount.
    """
    base = tmp_path_factory.mktemp("cluster")
    cluster = Cluster(base / "state", base / "mnt", old.cfs)
    try:
        cluster.up("--groups", full(1024, 32), "--shards", full(8, 3), "--storage", full(4, 3))
        mounts = [cluster.mount, cluster.second_mount(base / "mnt2")]
        if FULL:
            cluster.cfs("admin", "node", "drain", "storage4", "--dir", cluster.state / "admin")
            mounts.append(cluster.second_mount(base / "reader", role="reader"))
        with nameless(cluster.mount / "nameless") as file:
            fill(cluster, *mounts[:2])
            yield Fleet(cluster, mounts, file)
    finally:
        cluster.down()
        shutil.rmtree(base, ignore_errors=True)


@pytest.fixture(scope="module")
def was(fleet):
    """A description of the test cluster's contents before the upgrade, for later comparison."""
    return pictures(fleet.cluster, fleet.cluster.mount)


@pytest.fixture(scope="module")
def backups(fleet, was, old, tmp_path_factory):
    """Two metadata backups taken before the upgrade, without and with the master key."""
    directory = tmp_path_factory.mktemp("backups")
    admin = ("--dir", fleet.cluster.state / "admin")
    old.cfs("admin", "backup", directory / "without", *admin)
    old.cfs(
        "admin", "backup", directory / "with", "--with-key", fleet.cluster.state / "meta1", *admin
    )
    return directory
