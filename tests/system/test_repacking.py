"""At feature level 5, re-encoding and compaction move no data through the metadata node."""

import os
import random
import re

import pytest

from cfs.fs.data.sender import REPLICATE_BYTES_MAX
from tests.system.cluster import FEW_GROUPS, run, until
from tests.system.nodes import explain
from tests.system.redundancy import Load, admin, jobs, nodes, remount, start, state_of
from tests.system.test_repair import cluster

__all__ = ["cluster"]

MIB = 1 << 20


def up(cluster):
    cluster.up(
        "--meta",
        1,
        "--storage",
        3,
        "--profile",
        "2+1",
        "--groups",
        FEW_GROUPS,
        "--shards",
        1,
    )


def received(cluster):
    """Return the bytes that the kernel has delivered on the metadata node's open connections."""
    lines = run("ss", "-tinpO").stdout.splitlines()
    own = "".join(line for line in lines if f"pid={cluster.pid('meta1')}," in line)
    return sum(map(int, re.findall(r"bytes_received:(\d+)", own)))


def until_stored(cluster, low, high):
    def stored():
        return sum(node["stored"] or 0 for node in nodes(cluster).values())

    until(lambda: low <= stored() <= high, seconds=240, what=lambda: (stored(), jobs(cluster)))


def until_re_encoded(cluster, seconds):
    until(
        lambda: {job["state"] for job in jobs(cluster, "reencode")} == {"done"},
        seconds=seconds,
        what=lambda: jobs(cluster),
    )


def write_during_a_reboot(cluster, size):
    data = random.Random(1).randbytes(size)
    cluster.kill("storage3")
    until(lambda: state_of(cluster, "storage3") == "down", seconds=180, what="storage3 is down")
    with (cluster.mount / "file").open("wb") as file:
        file.write(data)
        os.fsync(file.fileno())
    start(cluster, "storage3")
    return data


@pytest.mark.acceptance
def test_storage_nodes_re_encode_what_was_written_during_a_reboot(cluster):
    up(cluster)
    data = write_during_a_reboot(cluster, 32 * MIB)
    until_re_encoded(cluster, 240)
    segments = explain(cluster, cluster.mount / "file")["segments"]
    large = [segment for segment in segments if segment["bytes"] > REPLICATE_BYTES_MAX]
    assert {segment["form"] for segment in large} == {"2+1"}  # a small last one stays replicated
    assert {segment["survives"] for segment in segments} == {1}
    assert sum(job["done"] for job in jobs(cluster, "reencode")) >= sum(s["bytes"] for s in large)
    assert 0 < received(cluster) < len(data) / 4
    remount(cluster)
    assert (cluster.mount / "file").read_bytes() == data


@pytest.mark.acceptance
def test_re_encoding_and_compaction_survive_crashes_under_load(cluster):
    up(cluster)
    admin(cluster, "set", "move_rate", "8M")
    data = bytearray(write_during_a_reboot(cluster, 64 * MIB))
    load = Load(cluster.mount / "load", seed=1, pause_s=0.5)
    load.start()
    until(lambda: any(j["done"] for j in jobs(cluster, "reencode")), seconds=240, what="progress")
    for name in ("storage1", "meta1"):
        cluster.kill(name)
        start(cluster, name)
    until(lambda: state_of(cluster, "meta1"), seconds=60, what="meta1 answers")
    admin(cluster, "set", "move_rate", "auto")
    load.end()
    until_re_encoded(cluster, 300)
    remount(cluster)
    load.verify()
    run("rm", "-r", load.root)
    assert (cluster.mount / "file").read_bytes() == data

    before = sum(node["stored"] or 0 for node in nodes(cluster).values())
    for at in range(0, len(data), 4 * MIB):
        run("fallocate", "-p", "-o", at, "-l", 3 * MIB, cluster.mount / "file")
        data[at : at + 3 * MIB] = bytes(3 * MIB)
    until_stored(cluster, 24 * MIB, before - 60 * MIB)
    assert 0 < received(cluster) < 10 * MIB
    admin(cluster, "scrub", "--deep")
    assert [job["findings"] for job in jobs(cluster, "scrub")] == [0]
    cluster.kill("storage2")
    remount(cluster)
    assert (cluster.mount / "file").read_bytes() == data
