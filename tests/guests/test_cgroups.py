"""The units and a Kubernetes node's processes on cgroup v2, when the kernel runs out of memory.

Only with the memory controller on v2 does systemd learn of such kills, and the kernel kill whole
containers. Guests that share this machine's kernel may not have that. The servers' units have their
data in memory here. The tests share a guest.
"""

import compileall
import contextlib
import json
import shutil
import sys
from pathlib import Path

import pytest

from tests.guests.booted import BootedGuest
from tests.guests.emulated import PYTHON, TOP
from tests.guests.kernel import PROGRAMS
from tests.guests.network import Host

pytestmark = pytest.mark.acceptance

SLOW_S = 900
INSTALL = f"""
{Path(sys.executable).with_name("cfs")} install-system-files
mount --mkdir -t tmpfs -o size=8G tmpfs /var/lib/cfs  # the index wants free space
cfs cluster init --dir /var/lib/cfs/meta --admin /var/lib/cfs/admin --node a --host 127.0.0.1 \\
  --port 7001 --profile 1+0 --shards 1 --groups 16 --start
cfs node token --role storage,client |
  cfs node join --token-file - --dir /var/lib/cfs --name a --host 127.0.0.1 --start
head -c 1M /dev/urandom >/run/data; dd if=/run/data of=/cfs/data bs=1M conv=fsync
"""
FUNCTIONS = """
daemon() { cut -d' ' -f1 /var/lib/cfs/client/run.pid; }
await() { until eval "$1"; do ((SECONDS < 300)); sleep 1; done; }
out_of_memory() {
  echo 1000 >/proc/$1/oom_score_adj
  echo f >/proc/sysrq-trigger
  await "[ ! -e /proc/$1/fd/0 ]"
}
"""
"""`out_of_memory` has the guest's out-of-memory killer choose a process."""
MOUNT_UNIT = "[Mount]\nWhat=/var/lib/cfs/client\nWhere=/cfs\nType=cfs\nOptions=_netdev\n"


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    """A function that runs a script in the guest, and returns its output."""

    def run(script):
        done = guest.run(FUNCTIONS + script, check=False, timeout=SLOW_S)
        assert not done.returncode, guest.run("journalctl --lines=30").stdout + done.stderr
        return done.stdout.strip()

    if not all(map(shutil.which, PROGRAMS)):
        pytest.skip("needs User-Mode Linux, which 'make guests' installs")
    compileall.compile_dir(TOP / "cfs", quiet=1)  # the units cannot keep bytecode
    with contextlib.ExitStack() as stack:
        guest = BootedGuest(Host(stack, 1), tmp_path_factory.mktemp("cgroups") / "guest", 2)
        assert run("cat /proc/self/cgroup") == "0::/system.slice/agent.service"
        run(INSTALL)
        yield run


def test_the_metadata_node_outlives_an_index_process(shell):
    query = "cfs admin query \"SELECT size FROM files WHERE path = '/data'\" --json"
    state = "systemctl show --property=MainPID,SubState cfs-meta"
    assert json.loads(shell(query))["rows"] == [[1 << 20]]
    before = shell(state)
    shell("""
        out_of_memory $(pgrep --newest --full 'cfs[.]fs.index.worker')
        await "journalctl --unit=cfs-meta | grep 'OOM killer'"
    """)
    assert shell(state) == before
    assert json.loads(shell(query))["rows"] == [[1 << 20]]


def assert_daemons_stay_in(shell, unit):
    """Replace the daemon in both ways, under an open file."""
    for replace in ("cfs remount /cfs", "out_of_memory $pid"):
        group = shell(f"""
            exec 3</cfs/data; pid=$(daemon)
            {replace} >&2
            stat -f /cfs >&2; cmp /run/data - <&3; [ $(daemon) != $pid ]
            cat /proc/$(daemon)/cgroup
        """)
        assert group == f"0::/system.slice/{unit}"


def test_new_daemons_stay_in_the_service(shell):
    assert_daemons_stay_in(shell, "cfs-mount.service")
    assert shell("systemctl show -P MainPID cfs-mount") == shell("daemon")


def test_new_daemons_stay_in_a_mount_unit(shell):
    shell(f"""
        systemctl stop cfs-mount; echo '{MOUNT_UNIT}' >/etc/systemd/system/cfs.mount
        systemctl daemon-reload; systemctl start cfs.mount
    """)
    assert_daemons_stay_in(shell, "cfs.mount")


def test_a_pod_keeps_its_file_when_the_mount_container_exceeds_its_limit(shell):
    shell(f"""
        cfs node token --role provisioner --name k8s >/run/token
        {PYTHON} -m tests.guests.csi_containers /run/node /run/token
    """)
    assert shell("cat /cfs/log") == "123"
