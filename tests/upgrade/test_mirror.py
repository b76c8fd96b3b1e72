"""The metadata mirror passes between this software and the last release, in both directions."""

import pytest

from tests.system.redundancy import admin
from tests.system.test_few_machines import (
    OPTIONS,
    as_options,
    lose_system_disk,
    new_disk,  # noqa: F401 - a fixture
    wait_for_mirror,
    write_durably,
)
from tests.upgrade.software import RELEASED


@pytest.mark.acceptance
@pytest.mark.parametrize("level", [RELEASED], indirect=True)
def test_each_release_restores_the_mirror_of_the_other(clusters, previous, new, new_disk):  # noqa: F811
    disks = [new_disk() for _ in range(2)]
    cluster = clusters("a", previous, *OPTIONS, *as_options(disks))
    admin(cluster, "set", "lock_grace_s", 1)  # each mount waits for the leases of the last
    files = {}
    for restorer in (new, previous):
        wait_for_mirror(cluster, 2)
        name = f"file{len(files)}"
        files[name] = name.encode() * 50_000
        write_durably(cluster.mount / name, files[name])
        key = lose_system_disk(cluster, disks)
        cluster.cfs = restorer.cfs
        place = ("--dir", cluster.state / "meta1", "--master-key", key, *as_options(disks))
        assert '"current": true' in cluster.cfs("node", "restore-meta", *place, "--json").stdout
        cluster.up(*as_options(disks))
        assert {name: (cluster.mount / name).read_bytes() for name in files} == files
