"""fsck finds the index damage that misleads S3 listings and `cfs undelete`, and repairs it."""

import json
import stat
import time

import boto3
import pytest

from cfs.core.ids import group_of
from cfs.core.meta import keys
from cfs.core.meta.records import SLOT, Slot
from cfs.fs.gateway.s3.objects.order import INDEXED_S
from tests.system.cluster import cfs
from tests.system.nodes import stop
from tests.system.test_fsck import change, fsck
from tests.system.test_full_backup import SMALL, command

GROUPS = 8
OPTIONS = (*SMALL, "--shards", 1)


def listed(cluster):
    key = json.loads((cluster.state / "admin" / "s3-key.json").read_text())
    s3 = boto3.client(
        "s3",
        endpoint_url=key["address"],
        region_name="us-east-1",
        aws_access_key_id=key["access"],
        aws_secret_access_key=key["secret"],
    )
    return [item["Key"] for item in s3.list_objects_v2(Bucket="bucket", MaxKeys=2)["Contents"]]


@pytest.mark.acceptance
def test_damaged_indexes_are_reported_and_repaired(cluster):
    command(cluster, "trash", "keep", "1h")
    bucket = cluster.mount / "bucket"
    bucket.mkdir()
    for name in ("gone", *map(str, range(2100))):
        (bucket / name).write_bytes(b"")
    top, gone, first = ((bucket / name).stat().st_ino for name in ("", "gone", "0"))
    (bucket / "gone").unlink()
    assert listed(cluster) == ["0", "1"]
    assert fsck(cluster)[1] == []
    cfs("umount", cluster.mount)
    stop(cluster, "meta1")
    damage = {
        keys.name_index(top) + b"\x010": lambda _: None,
        keys.name_index(top) + b"\x0100": lambda _: SLOT.encode(
            Slot(0, b"00", first, stat.S_IFREG), 0
        ),
        keys.trash_index(top, keys.name_hash(b"gone"), gone): lambda _: None,
    }
    change(cluster.state / "meta1" / "state", group_of(0), damage)
    cluster.up()
    found = {finding["what"] for finding in fsck(cluster)[1]}
    assert found == {f"namespace {top} name-index", "namespace -1 trash-index"}
    assert listed(cluster) == ["00", "1"]
    assert cfs("undelete", bucket / "gone", check=False).returncode
    assert fsck(cluster, "--repair")[1] == []
    time.sleep(INDEXED_S)
    assert listed(cluster) == ["0", "1"]
    cfs("undelete", bucket / "gone")
    assert fsck(cluster)[0]["findings"] == 0
