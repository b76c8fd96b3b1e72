"""Canary upgrades from the Debian package of each release to that of the working tree.

The old release's agents, and at first its root leader, carry out the upgrade and the rollback. The
machines and their load are those of `test_canary`. A release's tests share one cluster, and run in
order.
"""

import json
import shutil

import pytest

from cfs.core import levels
from tests.guests import test_canary as canary
from tests.guests.guest import guests
from tests.guests.software import TOP, build_package, released_package
from tests.guests.test_canary import RELEASES, UPGRADE_S, assert_serving, upgrade
from tests.unit.seeds import rotating
from tests.unit.signing import new_key, sign_directory
from tests.upgrade.software import PREVIOUS
from tools.dist.artifacts import declared_version

pytestmark = pytest.mark.acceptance

LEVELS = {"1.0.0": 7, "1.1.0": 8, "1.2.0": 11}
*OLDER, LATEST = LEVELS
NEW = declared_version(TOP)


@pytest.fixture(scope="module", params=[*rotating(*OLDER), LATEST])
def old(request):
    """The version of the release that creates the cluster."""
    return request.param


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, old):
    directory, key = tmp_path_factory.mktemp("canary"), new_key()
    package = released_package(PREVIOUS[LEVELS[old]])
    build_package(directory / NEW, NEW)
    sign_directory(directory / NEW, key)
    with guests(directory / "guests", "a", "b", "c", "d") as machines:
        for guest in machines:
            canary.prepare(guest, package, key)
            shutil.copytree(directory / NEW, guest.root / RELEASES / NEW)
        canary.create_cluster(*machines, level=LEVELS[old])
        canary.start_loads(machines)
        assert_serving(machines, old, old=old)
        yield machines


def level(guest):
    return json.loads(guest.output("cfs admin upgrade status --json"))["level"]


def test_a_crash_in_the_second_wave_brings_the_old_release_back(cluster, old):
    """By then the new release has a majority of the metadata nodes, and has stored files."""
    a, b, c, _ = cluster
    started = upgrade(a, f"{NEW} --canary b --soak 10s --wave-soak 10m --detach --json")
    job = json.loads(started.stdout.splitlines()[-1])["id"]
    canary.wait_until_active(a)
    canary.assert_progress(cluster)
    assert [canary.running(guest, "cfs-mount") for guest in cluster] == [NEW, NEW, old, old]
    assert [canary.running(guest, "cfs-meta") for guest in (a, b, c)] == [NEW, NEW, old]
    a.run("systemctl kill --signal=KILL cfs-storage")
    done = a.run(f"cfs admin job attach {job}", check=False, timeout=UPGRADE_S)
    assert f"{NEW} was rolled back" in done.stderr
    assert "on a, cfs-storage.service stopped or restarted" in done.stderr
    assert_serving(cluster, old, old=old)
    assert level(a) == LEVELS[old]


def test_the_upgrade_then_succeeds_and_raises_the_level_under_load(cluster, old):
    a, _, c, _ = cluster
    done = upgrade(a, f"{NEW} --canary b --soak 30s --wave-soak 5s")
    assert done.returncode == 0
    assert f"upgraded 4 of 4 machines to {NEW}" in done.stdout
    assert_serving(cluster, NEW, old=old)
    assert level(a) == LEVELS[old]
    a.run("cfs admin upgrade finish")
    assert level(a) == levels.newest()
    assert_serving(cluster, NEW, old=old)
    canary.stop_and_verify_loads(cluster, c)
    a.run("cfs admin fsck")
