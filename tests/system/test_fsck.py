"""fsck on a real cluster detects and repairs inconsistencies that all replicas share."""

import json
import subprocess
import sys

import msgspec

from cfs.core.api.quota import TREE, USER
from cfs.core.ids import Ino, group_of, shard_of
from cfs.core.meta import keys
from cfs.core.meta.records import ENTRIES, INODE, USAGE, Entries
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.meta.state.group_record import (
    decode_group,
    encode_group,
    meta_key,
    pack_slot,
    record_hash,
)
from tests.system.cluster import LENIENT, LIGHT, cfs, until
from tests.system.nodes import stop

OPTIONS = LIGHT


def fsck(cluster, *options):
    """Run fsck to completion; return its job result and the remaining open findings."""
    admin = cluster.state / "admin"
    output = cfs("admin", "fsck", *options, "--json", "--dir", admin, timeout=240).stdout
    findings = cfs("admin", "findings", "--json", "--dir", admin).stdout
    return json.loads(output.splitlines()[-1]), json.loads(findings)["findings"]


def change(directory, group, changes):
    """Edit a Raft group's records in a stopped node's state, and update the stored digest."""
    store = LmdbStore(directory)
    try:
        record = decode_group(store.get(meta_key(group)))
        prefix = pack_slot(record.slot)
        total = int.from_bytes(record.digest, "little")
        writes = []
        for key, edit in changes.items():
            old = store.get(prefix + key)
            new = edit(old)
            total -= 0 if old is None else record_hash(key, old)
            total += 0 if new is None else record_hash(key, new)
            writes.append((prefix + key, new))
        digest = (total % (1 << 128)).to_bytes(16, "little")
        updated = msgspec.structs.replace(record, digest=digest)
        store.write([*writes, (meta_key(group), encode_group(updated))], sync=True)
    finally:
        store.close()


def with_links(count):
    """Return a function that overwrites the link count in an encoded inode, to test fsck."""
    return lambda old: INODE.encode(msgspec.structs.replace(INODE.decode(old), nlink=count), 0)


def without_name(name):
    """Return a function that removes one entry from an encoded directory, to test fsck."""

    def edit(old):
        left = tuple(s for s in ENTRIES.decode(old).slots if s.name != name)
        return ENTRIES.encode(Entries(left), 0) if left else None

    return edit


def counting(more_bytes, more_inodes):
    """Return a function that inflates the stored quota usage of a tree, user or group."""

    def edit(old):
        usage = USAGE.decode(old)
        return USAGE.encode(
            msgspec.structs.replace(
                usage, bytes=usage.bytes + more_bytes, inodes=usage.inodes + more_inodes
            ),
            0,
        )

    return edit


def test_a_busy_consistent_namespace_has_no_findings(cluster):
    tree = cluster.mount / "tree"
    for number in range(40):
        folder = tree / f"d{number % 7}" / f"e{number % 3}"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"f{number}").write_bytes(b"x" * number * 1000)
    (tree / "linked").hardlink_to(tree / "d1" / "e1" / "f1")
    (tree / "d2" / "e2" / "f2").rename(tree / "moved")
    (tree / "link").symlink_to("moved")
    churn = subprocess.Popen([sys.executable, "-c", CHURN, str(cluster.mount / "churn")])
    try:
        until((cluster.mount / "churn").exists, seconds=20, what="the churn began")
        result, findings = fsck(cluster)
    finally:
        churn.terminate()
        churn.wait()
    assert result["findings"] == 0
    assert findings == []


def test_inconsistencies_are_reported_and_repaired(cluster):
    tree = cluster.mount / "tree"
    admin = ("--dir", cluster.state / "admin")
    cfs("quota", "set", tree, "--inodes", "1000", *admin)
    top = tree.stat().st_ino
    counted = tree / "linked"
    gone, unnamed = tree / "d3" / "e0" / "f3", tree / "d4" / "e1" / "f4"
    inos = {p: p.stat().st_ino for p in (counted, gone, unnamed, unnamed.parent)}
    cfs("umount", cluster.mount)
    cluster.settle(seconds=20 * LENIENT)
    stop(cluster, *cluster.nodes("meta"))
    changes = {}
    for path, key, edit in (
        (counted, keys.inode(inos[counted]), with_links(7)),
        (gone, keys.inode(inos[gone]), lambda _old: None),
        (
            unnamed.parent,
            keys.entries(inos[unnamed.parent], keys.name_hash(b"f4")),
            without_name(b"f4"),
        ),
    ):
        group = group_of(shard_of(Ino(inos[path])))
        changes.setdefault(group, {})[key] = edit
    limited = changes.setdefault(group_of(shard_of(Ino(top))), {})
    limited[keys.usage(TREE, top)] = counting(5000, 7)
    limited[keys.usage(USER, 0)] = counting(1, 3)
    for name in cluster.nodes("meta"):
        for group, edits in changes.items():
            change(cluster.state / name / "state", group, edits)
    cluster.up()
    cluster.settle(seconds=20 * LENIENT)
    result, findings = fsck(cluster)
    details = {f["what"]: f["detail"] for f in findings}
    assert result["findings"] >= 3
    assert "7 links but has 2" in details[f"namespace {inos[counted]} links"]
    assert any(w.startswith(f"namespace {inos[gone]} name") for w in details)
    assert "but has no directory entry" in details[f"namespace {inos[unnamed]} lost"]
    wrong = " ".join(detail for subject, detail in details.items() if subject.endswith("quotas"))
    assert f"tree {top} is off by +" in wrong
    assert "user 0 is off by +" in wrong
    _, left = fsck(cluster, "--repair")
    assert cfs("quota", "check", *admin).stdout.startswith("all counts are correct")
    assert counted.stat().st_nlink == 2
    assert not gone.exists()
    kinds = {f["what"].split()[2] for f in left}
    assert kinds <= {"lost", "totals", "allocated"}


CHURN = """
import os, sys
root = sys.argv[1]
os.makedirs(root, exist_ok=True)
for number in range(100000):
    path = f"{root}/{number % 50}"
    with open(path, "wb") as file:
        file.write(b"churn" * number)
    os.rename(path, f"{root}/r{number % 20}")
    if number % 3 == 0:
        os.makedirs(f"{root}/d{number % 11}", exist_ok=True)
    if number % 5 == 0:
        os.unlink(f"{root}/r{number % 20}")
"""
