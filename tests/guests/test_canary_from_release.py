"""A canary upgrade from the Debian package of release 1.0.0 to that of the working tree.

The old release's agents, and at first its root leader, carry out the upgrade and the rollback. The
machines and their load are those of `test_canary`. The tests share one cluster, and run in order.
"""

import json
import shutil

import pytest

from cfs.core import levels
from tests.guests import test_canary as canary
from tests.guests.guest import guests
from tests.guests.software import build_package, released_package
from tests.guests.test_canary import GOOD, OLD, RELEASES, UPGRADE_S, assert_serving, upgrade
from tests.unit.signing import new_key, sign_directory
from tests.upgrade.software import PREVIOUS

pytestmark = pytest.mark.acceptance

OLD_LEVEL = 7


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory, key = tmp_path_factory.mktemp("canary"), new_key()
    old = released_package(PREVIOUS[OLD_LEVEL])
    build_package(directory / GOOD, GOOD)
    sign_directory(directory / GOOD, key)
    with guests(directory / "guests", "a", "b", "c", "d") as machines:
        for guest in machines:
            canary.prepare(guest, old, key)
            shutil.copytree(directory / GOOD, guest.root / RELEASES / GOOD)
        canary.create_cluster(*machines, level=OLD_LEVEL)
        canary.start_loads(machines)
        assert_serving(machines, OLD)
        yield machines


def level(guest):
    return json.loads(guest.output("cfs admin upgrade status --json"))["level"]


def test_a_crash_in_the_second_wave_brings_the_old_release_back(cluster):
    """By then the new release has a majority of the metadata nodes, and has stored files."""
    a, b, c, _ = cluster
    started = upgrade(a, f"{GOOD} --canary b --soak 10s --wave-soak 10m --detach --json")
    job = json.loads(started.stdout.splitlines()[-1])["id"]
    canary.wait_until_active(a)
    canary.assert_progress(cluster)
    assert [canary.running(guest, "cfs-mount") for guest in cluster] == [GOOD, GOOD, OLD, OLD]
    assert [canary.running(guest, "cfs-meta") for guest in (a, b, c)] == [GOOD, GOOD, OLD]
    a.run("systemctl kill --signal=KILL cfs-storage")
    done = a.run(f"cfs admin job attach {job}", check=False, timeout=UPGRADE_S)
    assert f"{GOOD} was rolled back" in done.stderr
    assert "on a, cfs-storage.service stopped or restarted" in done.stderr
    assert_serving(cluster, OLD)
    assert level(a) == OLD_LEVEL


def test_the_upgrade_then_succeeds_and_raises_the_level_under_load(cluster):
    a, _, c, _ = cluster
    done = upgrade(a, f"{GOOD} --canary b --soak 30s --wave-soak 5s")
    assert done.returncode == 0
    assert f"upgraded 4 of 4 machines to {GOOD}" in done.stdout
    assert_serving(cluster, GOOD)
    assert level(a) == OLD_LEVEL
    a.run("cfs admin upgrade finish")
    assert level(a) == levels.newest()
    assert_serving(cluster, GOOD)
    canary.stop_and_verify_loads(cluster, c)
    a.run("cfs admin fsck")
