"""A metadata node and a storage node on the kernels of Debian 11 and 13, with their data on ext4.

They run in a cgroup v2 with a memory limit. The mount and the administrator are on this machine.
"""

import contextlib
import json
import os
import random

import pytest

from tests.guests.emulated import DISK, KERNELS, PYTHON, EmulatedGuest, debian_kernel
from tests.guests.network import address_of
from tests.guests.servers import Servers

pytestmark = [pytest.mark.acceptance, pytest.mark.usefixtures("can_emulate")]

SLOW_S = 900
GROUP = "/sys/fs/cgroup/nodes"
LIMIT = f"""
mkdir {GROUP}; echo +memory +cpu >{GROUP}/../cgroup.subtree_control; echo 2G >{GROUP}/memory.max
"""
START = f"""
echo 0 >{GROUP}/cgroup.procs
for role in meta storage; do
  {PYTHON} -m cfs.cli.main serve $role --dir {DISK}/${{role}}1 &>>/run/out &
done
until [[ $(ss -Hltn) = *:7101* && $(ss -Hltn) = *:7102* ]]; do
  ((SECONDS < 200)) || {{ cat /run/out; exit 1; }}; sleep 0.5
done
"""
KILL = f"""
kill -KILL $(<{GROUP}/cgroup.procs)
while [[ $(<{GROUP}/cgroup.procs) ]]; do ((SECONDS < 200)); sleep 0.5; done
"""
FILES = {"small": b"small", "large": random.Random(1).randbytes(1 << 20)}


@pytest.mark.parametrize("version", KERNELS)
def test_the_nodes_keep_synced_data_and_index_it(version, tmp_path):
    kernel, address = debian_kernel("linux-image-amd64", KERNELS[version]), address_of(2)
    with contextlib.ExitStack() as stack:
        servers = Servers(stack, tmp_path, address)
        cluster = servers.cluster
        cluster.down()
        servers.hub.ip(f"address del {address}/32 dev lo")
        guest = EmulatedGuest(servers.hub, tmp_path / "guest", 2, kernel)
        assert guest.prepare().startswith(f"{version}.")
        guest.run(f"{LIMIT} cd {cluster.state}; cp -a meta1 storage1 {DISK}", timeout=SLOW_S)

        guest.run(START, timeout=3 * SLOW_S)
        with cluster.mounted(tmp_path / "writer") as mount:
            for name, data in FILES.items():
                with (mount / name).open("wb", buffering=0) as file:
                    file.write(data)
                    os.fsync(file)
        guest.run(KILL, timeout=SLOW_S)

        guest.run(START, timeout=3 * SLOW_S)
        with cluster.mounted(tmp_path / "reader") as mount:
            assert {path.name: path.read_bytes() for path in mount.iterdir()} == FILES

        sql = "SELECT sum(size) FROM files WHERE depth = 1"
        found = json.loads(servers.admin("admin", "query", sql, "--json", timeout=SLOW_S))
        assert found["rows"] == [[sum(map(len, FILES.values()))]]
        output = guest.run("cat /run/out").stdout
        assert ("the index runs without Landlock" in output) == (version == "5.10")
        assert "without seccomp" not in output
