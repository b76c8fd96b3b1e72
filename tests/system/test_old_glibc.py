"""The single file on the C and C++ runtimes of RHEL 9, which replace Debian's in a namespace."""

import platform
import sys
from pathlib import Path

import pytest

from tests.guests.software import build_dist
from tests.system.namespaces import namespaces

RUNTIMES = Path(sys.prefix, "tools/glibc-2.34")
pytestmark = [
    pytest.mark.acceptance,
    pytest.mark.skipif(not RUNTIMES.exists(), reason="needs glibc 2.34: run 'make old-glibc'"),
]
SETUP = """
mount -t proc proc /proc
mkdir old; cp -L {runtimes}/*/sysroot/lib64/*.so.? {runtimes}/lib/libstdc++.so.6 old
cp -L {runtimes}/lib/libgcc_s.so.1 old
mount --bind {runtimes}/*/sysroot/usr/bin/getconf /usr/bin/getconf
mount -t overlay overlay -o lowerdir=old:{libraries} {libraries}
"""
WORK = """
./cfs up --state state --mount mnt --meta 1 --shards 1 --groups 16
head -c 8M /dev/urandom >data; cp data mnt; sync mnt/data
kill -KILL $(cut -d' ' -f1 state/storage1/run.pid)
dd if=mnt/data iflag=direct bs=1M | cmp data
unpacked/*/bin/python -c "
import duckdb, math, pyfuse3, xml.dom.minidom as dom
assert math.hypot(3, 4) == abs(3 + 4j) == duckdb.sql('SELECT 5').fetchone()[0]
assert dom.parseString('<a>b</a>').firstChild.firstChild.data == 'b'"
./cfs down --state state
"""


def test_the_single_file_runs_a_cluster_and_a_mount(tmp_path):
    next(build_dist(tmp_path / "dist", "--only=single-file").iterdir()).rename(tmp_path / "cfs")
    libraries = f"/usr/lib/{platform.machine()}-linux-gnu"
    setup = f"cd {tmp_path}" + SETUP.format(runtimes=RUNTIMES, libraries=libraries)
    with namespaces(["--pid"], setup) as old:
        assert old("getconf", "GNU_LIBC_VERSION").stdout == "glibc 2.34\n"
        assert "GLIBC_2.35' not found" in old("/usr/bin/python3", "-V", check=False).stderr
        done = old("sh", "-ec", f"cd {tmp_path}; export CFS_UNPACK_DIR=$PWD/unpacked {WORK}")
    assert "tested: 1 MiB stored" in done.stdout
