"""The limits of a volume on real mounts: bandwidth, operations and stored bytes."""

import errno
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.system.cluster import cfs, run, until

pytestmark = pytest.mark.acceptance

GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 2)
MIB = 1 << 20


def admin(cluster, *words):
    return cfs(*words, "--dir", cluster.state / "admin")


def stored(cluster):
    return json.loads(admin(cluster, "volume", "list", "--json").stdout)[0]["stored_bytes"]


def seconds_of(*words):
    began = time.monotonic()
    run(*words)
    return time.monotonic() - began


@pytest.fixture(scope="module")
def red(cluster):
    admin(cluster, "volume", "create", "red", "--bandwidth", "4M", "--stored", "20M")
    return cluster.second_mount(cluster.mount.parent / "red", options=["--volume", "red"])


def test_dd_gets_the_bandwidth_until_the_volume_is_full(cluster, red):
    write = ("dd", "if=/dev/urandom", "bs=256k", "iflag=fullblock", "conv=fsync")
    assert seconds_of(*write, f"of={red}/file", "count=40") > 2
    assert seconds_of("dd", f"if={red}/file", "of=/dev/null", "bs=256k", "iflag=direct") > 1.5
    until(lambda: stored(cluster) // MIB == 10, seconds=20, what="the stored bytes are listed")
    admin(cluster, "volume", "set", "red", "--bandwidth", "none")
    refused = run(*write, f"of={red}/more", "count=80", check=False)
    assert os.strerror(errno.EDQUOT) in refused.stderr
    assert 8 * MIB < (red / "more").stat().st_size <= 10 * MIB
    (red / "more").unlink()
    admin(cluster, "volume", "set", "red", "--stored", "1G")
    until(
        lambda: not run(*write, f"of={red}/more", "count=1", check=False).returncode,
        seconds=20,
        what="the raised limit applies",
    )


def test_two_mounts_share_the_operations_and_lose_nothing(cluster, red):
    other = cluster.second_mount(cluster.mount.parent / "other", options=["--volume", "red"])
    admin(cluster, "volume", "set", "red", "--operations", "40", "--bandwidth", "1M")
    time.sleep(2)

    def work(mount):
        with (mount / "log").open("ab", buffering=0) as log:
            for number in range(100):
                (mount / f"{mount.name}{number}").mkdir()
                if not number % 10:
                    log.write(b"line\n")

    began = time.monotonic()
    with ThreadPoolExecutor() as pool:
        list(pool.map(work, (red, other)))
    assert time.monotonic() - began > 200 / 40 / 2
    assert (other / "log").read_bytes() == b"line\n" * 20
    assert cluster.status()["health"] == "ok"
