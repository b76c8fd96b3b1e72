"""Keys are rotated on a running cluster, and earlier data and backups stay readable."""

from __future__ import annotations

import json
import random

from tests.system.cluster import cfs, run

CONTENT = random.Random(6).randbytes(300_000)


def events(done):
    return [json.loads(line) for line in done.stdout.splitlines()]


def test_the_master_key_can_be_replaced(cluster, tmp_path):
    admin = ("--dir", cluster.state / "admin")
    (cluster.mount / "before").write_bytes(CONTENT)
    cfs("admin", "backup", tmp_path / "bk", "--with-key", cluster.state / "meta1", *admin)
    first = (cluster.state / "meta1" / "master.key").read_bytes()
    done = events(cfs("key", "replace-master", "--json", *admin))
    assert done[-1]["state"] == "done"
    keys = {(cluster.state / name / "master.key").read_bytes() for name in cluster.nodes("meta")}
    assert len(keys) == 1
    assert first not in keys
    # the mount's session continues, and everything that needs secrets works
    (cluster.mount / "after").write_bytes(CONTENT[::-1])
    cfs("key", "rotate", *admin)
    with cluster.mounted(tmp_path / "other") as other:
        assert (other / "before").read_bytes() == CONTENT
        assert (other / "after").read_bytes() == CONTENT[::-1]
    # each backup opens with its own key
    cfs("admin", "backup", tmp_path / "bk", "--with-key", cluster.state / "meta2", *admin)
    oldest = min(path.stem for path in (tmp_path / "bk" / "manifests").iterdir())
    cfs("admin", "restore", tmp_path / "bk", "--backup", oldest, "--dir", tmp_path / "old")
    assert (tmp_path / "old" / "master.key").read_bytes() == first


def test_data_under_older_keys_is_reencrypted(cluster, tmp_path):
    admin = ("--dir", cluster.state / "admin")
    cfs("admin", "upgrade", "finish", *admin)
    files = {"large": CONTENT, "small": CONTENT[:900], "gone": CONTENT[1:9000]}
    for name, data in files.items():
        (cluster.mount / name).write_bytes(data)
    cfs("trash", "keep", "1d", *admin)
    cfs("snapshot", "create", "kept", *admin)
    (cluster.mount / "small").write_bytes(b"changed")
    (cluster.mount / "gone").unlink()
    run("sync", "-f", cluster.mount)
    end = events(cfs("key", "rotate", "--reseal", "--json", *admin))[-1]
    assert end["result"]["chunks"] >= 3
    assert end["result"]["retired_keys"] >= 1
    (cluster.mount / "later").write_bytes(CONTENT[::-1])  # by a mount that knew the older keys
    with cluster.mounted(tmp_path / "fresh") as fresh:  # this mount has only the new key
        assert (fresh / "large").read_bytes() == CONTENT
        assert (fresh / "later").read_bytes() == CONTENT[::-1]
        for name, data in files.items():
            assert (fresh / ".snapshots" / "kept" / name).read_bytes() == data
        cfs("undelete", fresh / "gone")
        assert (fresh / "gone").read_bytes() == files["gone"]
