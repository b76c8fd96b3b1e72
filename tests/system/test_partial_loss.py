"""Damage in several fragments of a segment costs only the files whose ranges have too much."""

import json
import os
import random
from pathlib import Path

import pytest

from cfs.core.segment.record import BLOCK_BYTES, RecordKind
from cfs.fs.store.scan import Gap, scan_log_file
from tests.system.cluster import LENIENT, LIGHT, cfs, until
from tests.system.nodes import remount, settle, volumes

OPTIONS = LIGHT
pytestmark = pytest.mark.acceptance


def fragments(cluster):
    """Yield the log file, the payload's position and the header of every fragment."""
    for name in cluster.nodes("storage"):
        identity = json.loads((cluster.state / name / "disk/cfs-disk.json").read_text())
        for path in volumes(cluster, name):
            log = path.read_bytes()
            for event in scan_log_file(
                lambda at, length, log=log: log[at : at + length],
                disk_id=bytes.fromhex(identity["disk_id"]),
                log_file=int(path.stem),
                start=0,
                size=len(log),
                verify=False,
            ):
                if not isinstance(event, Gap) and event.record.kind is RecordKind.FRAGMENT:
                    yield path, event.offset + event.record.payload_start, event.record


def write_segment(cluster, name, mount=None):
    """Write small files, which are packed together; return them and their largest segment."""
    before = {record.segment for _, _, record in fragments(cluster)}
    rng = random.Random(name)
    files = {f"{name}{number}": rng.randbytes(12_000) for number in range(100)}
    for file, data in files.items():
        ((mount or cluster.mount) / file).write_bytes(data)
    if mount:
        cfs("umount", mount)
    settle(cluster)
    new = [record for _, _, record in fragments(cluster) if record.segment not in before]
    return files, max(new, key=lambda record: record.segment_length).segment


def damage(cluster, segment, blocks):
    """Overwrite some blocks of each fragment, which are listed by its index."""
    for path, start, record in list(fragments(cluster)):
        for block in blocks.get(record.index, ()) if record.segment == segment else ():
            if (length := min(BLOCK_BYTES, record.payload_length - block * BLOCK_BYTES)) > 0:
                with path.open("r+b", buffering=0) as log:
                    os.pwrite(log.fileno(), b"?" * length, start + block * BLOCK_BYTES)
                    os.fsync(log.fileno())


def unreadable(cluster, files):
    remount(cluster)
    return unreadable_at(cluster.mount, files)


def unreadable_at(mount, files):
    lost = set()
    for name, data in files.items():
        try:
            assert (mount / name).read_bytes() == data
        except OSError:
            lost.add(name)
    return lost


def admin(cluster, *words):
    return cfs("admin", *words, "--dir", cluster.state / "admin", check=False).stdout


def test_damage_in_different_blocks_of_all_fragments_is_repaired(cluster):
    files, segment = write_segment(cluster, "crossed")
    damage(cluster, segment, {0: [0], 1: [1], 2: [2]})
    admin(cluster, "scrub", "--deep")
    assert json.loads(admin(cluster, "findings", "--json"))["findings"] == []
    damage(cluster, segment, {0: range(64)})
    assert not unreadable(cluster, files)
    admin(cluster, "scrub")


def test_a_drain_copies_the_readable_files_of_a_tenant_s_lost_segment(cluster, tmp_path):
    cfs("volume", "create", "red", "--dir", cluster.state / "admin")
    cluster.up("--storage", "4")
    admin(cluster, "rebalance")
    with cluster.mounted(tmp_path / "writer", options=["--volume", "red"]) as mount:
        files, segment = write_segment(cluster, "tenant", mount)
    damage(cluster, segment, {0: [1], 2: [1, 3]})  # block 3 needs the fragment that leaves
    log = next(p for p, _, r in fragments(cluster) if (r.segment, r.index) == (segment, 0))
    node = log.relative_to(cluster.state).parts[0]
    cfs("node", "drain", node, "--detach", "--dir", cluster.state / "admin")
    until(
        lambda: "still has a fragment" in admin(cluster, "jobs", "--json"),
        seconds=120 * LENIENT,
        what="all groups have left the node",
    )
    with cluster.mounted(tmp_path / "reader", options=["--volume", "red"]) as mount:
        assert 0 < len(unreadable_at(mount, files)) < 10  # a block has parts of 6 or 7 files
    admin(cluster, "findings", "--accept-loss")
    [job] = [j for j in json.loads(admin(cluster, "jobs", "--json")) if j["kind"] == "drain"]
    cfs("admin", "job", "attach", job["id"], "--dir", cluster.state / "admin")


@pytest.mark.parametrize("block", [0, 1])  # the first has the table of chunks
def test_the_readable_files_of_a_lost_segment_get_their_redundancy_back(cluster, block):
    files, segment = write_segment(cluster, f"partial{block}-")
    damage(cluster, segment, {0: [block], 2: [block]})
    lost = unreadable(cluster, files)
    assert 0 < len(lost) < 10
    admin(cluster, "scrub", "--deep")

    def only_lost_files_are_listed():
        findings = json.loads(admin(cluster, "findings", "--files", "--json"))["findings"]
        listed = {Path(path).name for finding in findings for path in finding["files"]}
        return listed & files.keys() == lost

    until(only_lost_files_are_listed, seconds=30 * LENIENT, what="the other files have moved")
    damage(cluster, segment, dict.fromkeys(range(3), range(64)))
    assert unreadable(cluster, files) == lost
