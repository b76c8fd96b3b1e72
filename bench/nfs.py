"""Compares the NFS gateway with nfs-ganesha on a CFS mount of the same cluster, in one run.

    sh packaging/packages.sh guests
    python -m bench.nfs [--rounds 8] [--mib 256] [--files 500]      (as root)

The client is the Linux kernel's, in User-Mode Linux, over NFSv3 with default options. That guest
is slow, which lowers both rates and pulls their ratio towards 1, so the CPU time of the servers is
shown too: the gateway on one side, Ganesha and its mount daemon on the other.

Reads start with an empty client cache, and read files that a third CFS client has just written.
Rates are medians. A ratio is the mean of those of the rounds, with its standard error.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import tempfile
from collections import defaultdict
from pathlib import Path

from bench.tables import paired_ratio
from tests.guests.gateways import Rig
from tests.guests.network import Host
from tests.system.cluster import until

MIB = 1 << 20
SMALL_BYTES = 4096
GANESHA = """
NFS_CORE_PARAM {{ Protocols = 3; Enable_RQUOTA = false; Enable_NLM = false; }}
NFSV4 {{ Graceless = true; }}
NFS_KRB5 {{ Active_krb5 = false; }}
EXPORT {{
    Export_Id = 1; Path = {path}; Access_Type = RW; SecType = sys; Protocols = 3;
    FSAL {{ Name = VFS; }}
}}
"""
START_GANESHA = """
# This namespace's copies of other FUSE mounts would keep their daemons from exiting.
findmnt -rno TARGET -t fuse.cfs | grep -vxF "$1" | xargs -r -n1 umount -icl
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /var/lib/nfs
mkdir /run/rpcbind /var/lib/nfs/ganesha
rpcbind -f &
timeout 30 sh -c 'until rpcinfo -p 127.0.0.1; do sleep 0.2; done'
exec ganesha.nfsd -F -f "$0" -L STDERR -p /run/ganesha.pid
"""
WORK = """
import os, sys, time
action, top, count, size = *sys.argv[1:3], *map(int, sys.argv[3:])
block = min(size, 1 << 20)
data = memoryview(os.urandom(count * size if action == "write" else 0))
began = time.monotonic()
for number in range(count):
    with open(f"{top}/{number}", action[0] + "b", buffering=0) as file:
        for offset in range(number * size, (number + 1) * size, block):
            if action == "write":
                assert file.write(data[offset : offset + block]) == block
            else:
                assert len(file.read(block)) == block
print(time.monotonic() - began)
"""


def start_ganesha(stack, rig):
    """Export a new CFS mount with nfs-ganesha, and return the pids of the server processes.

    The guest mounts the export at /mnt/ganesha.
    """
    mount = rig.cluster.second_mount(rig.base / "ganesha")
    configuration, log = rig.base / "ganesha.conf", rig.base / "ganesha.log"
    configuration.write_text(GANESHA.format(path=mount / "data"))
    host = Host(stack, 5, rig.hub)
    process = host.start(
        "unshare", "--mount", "sh", "-ec", START_GANESHA, configuration, mount, log=log
    )
    until(lambda: "SERVER INITIALIZED" in log.read_text(), seconds=60, what=log.read_text)
    rig.guest.run(f"mount --mkdir -t nfs -o vers=3 {host.address}:{mount}/data /mnt/ganesha")
    return [process.pid, rig.cluster.pid("client-ganesha")]


def cpu_s(pids):
    rows = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(row[11]) + int(row[12]) for row in rows) / os.sysconf("SC_CLK_TCK")


def measure(rig, side, pids, action, count, size):
    """Return the elapsed seconds and the servers' CPU seconds for one workload."""
    with tempfile.TemporaryDirectory(dir=rig.data) as name:
        top = Path(name)
        top.chmod(0o777)
        for number in range(count if action == "read" else 0):
            with (top / str(number)).open("wb") as file:
                file.write(os.urandom(size))
                file.flush()
                os.fsync(file)
        before = cpu_s(pids)
        done = rig.guest.python(WORK, action, f"/mnt/{side}/{top.name}", count, size, timeout=1800)
        return float(done.stdout), cpu_s(pids) - before


def compare(rig, servers, rounds, mib, files):
    print("| workload | gateway | Ganesha | ratio | CPU seconds, gateway / Ganesha |")
    print("|---|---|---|---|---|")
    for title, amount, *work in (
        ("write a stream, MiB/s", mib, "write", 1, mib * MIB),
        ("read a stream, MiB/s", mib, "read", 1, mib * MIB),
        ("create 4 KiB files, per s", files, "write", files, SMALL_BYTES),
        ("read 4 KiB files, per s", files, "read", files, SMALL_BYTES),
    ):
        rates, cpu = defaultdict(list), defaultdict(float)
        for number in range(rounds):
            for side in sorted(servers, reverse=bool(number % 2)):
                elapsed, used = measure(rig, side, servers[side], *work)
                rates[side].append(amount / elapsed)
                cpu[side] += used / rounds
        ours, theirs = rates["nfs"], rates["ganesha"]
        ratio, error = paired_ratio(list(zip(ours, theirs, strict=True)))
        print(
            f"| {title} | {statistics.median(ours):.1f} | {statistics.median(theirs):.1f} "
            f"| {ratio:.2f} ± {error:.2f} | {cpu['nfs']:.2f} / {cpu['ganesha']:.2f} |",
            flush=True,
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--mib", type=int, default=256, help="size of a stream, at most 256")
    parser.add_argument("--files", type=int, default=500, help="number of small files")
    options = parser.parse_args()
    if options.rounds < 2 or options.files < 1 or not 0 < options.mib <= 256:
        parser.error("use at least 2 rounds and 1 file, and 1 to 256 MiB")
    with tempfile.TemporaryDirectory() as base, contextlib.ExitStack() as stack:
        rig = Rig(stack, Path(base), ("nfs",), gateways=1)
        rig.start_guest()
        servers = {"nfs": [rig.serving().process.pid], "ganesha": start_ganesha(stack, rig)}
        compare(rig, servers, options.rounds, options.mib, options.files)


if __name__ == "__main__":
    main()
