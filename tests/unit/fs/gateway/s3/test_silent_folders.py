"""Tests that S3 deletions spare the files that a silent client has queued."""

from __future__ import annotations

import pytest
import trio
from botocore.exceptions import ClientError

from cfs.core.meta import read


async def come_back(world) -> None:
    """Reconnect the silent client, and wait until the shard knows that its queue is empty."""
    world.cut.clear()
    files = world.clients["sleeper"]
    await files.sync()
    state = world.services[world.shared.leader].shard_leader(0).group.state
    with trio.fail_after(30):
        while (record := read.session(state, files.client.session.id)).drained < record.revocations:
            files.client.session.renew_now()
            await trio.sleep(0.01)


async def queue_report(world, path: str) -> None:
    """Cut off a client, and let it queue a file in an empty directory."""
    files = await world.client("sleeper")
    ino = (await files.walk(path)).ino
    for _ in range(4):
        await files.mkdir(ino, b"used", 0o755)
        await files.rmdir(ino, b"used")
    await files.write_file(f"{path}/used", b"again", sync=True)
    await files.unlink(ino, b"used")
    await files.sync_names()
    assert files.client.delegations.is_delegated(ino)
    world.cut.add("sleeper")
    await files.write_file(f"{path}/report", b"queued")


@pytest.mark.parametrize("folder", ["", "in/"])
def test_a_folder_object_and_a_bucket_wait_for_a_silent_clients_files(served, s3, bucket, folder):
    served.world.lock_grace_s = 0
    if folder:
        s3.put_object(Bucket=bucket, Key=folder)
    served.do(lambda: queue_report(served.world, f"/{bucket}/{folder}".rstrip("/")))
    if folder:
        s3.delete_object(Bucket=bucket, Key=folder)
        s3.put_object(Bucket=bucket, Key=folder)
        s3.head_object(Bucket=bucket, Key=folder)
        s3.delete_object(Bucket=bucket, Key=folder)
        with pytest.raises(ClientError, match="404"):
            s3.head_object(Bucket=bucket, Key=folder)
    assert "Contents" not in s3.list_objects_v2(Bucket=bucket)
    with pytest.raises(ClientError, match=r"BucketNotEmpty.*offline mount"):
        s3.delete_bucket(Bucket=bucket)
    served.do(lambda: come_back(served.world))
    assert s3.get_object(Bucket=bucket, Key=f"{folder}report")["Body"].read() == b"queued"
    s3.delete_object(Bucket=bucket, Key=f"{folder}report")
    s3.delete_bucket(Bucket=bucket)


def test_only_the_folder_that_a_silent_client_was_changing_stays(served, s3, bucket):
    world = served.world
    for key in "busy/old", "idle/old":
        s3.put_object(Bucket=bucket, Key=key, Body=b"stored")

    async def fall_silent() -> None:
        files = await world.client("sleeper")
        busy = (await files.walk(f"/{bucket}/busy")).ino
        for folder in "idle", "busy":
            await files.list_directory(f"/{bucket}/{folder}")
        for _ in range(3):
            await files.mkdir(busy, b"used", 0o755)
            await files.rmdir(busy, b"used")
        await files.write_file(f"/{bucket}/busy/old", b"again", sync=True)
        assert files.client.delegations.is_delegated(busy)
        world.cut.add("sleeper")
        await files.write_file(f"/{bucket}/busy/report", b"queued")

    async def wake() -> None:
        await come_back(world)
        files = world.clients["sleeper"]
        assert [entry.name for entry in await files.list_directory(f"/{bucket}")] == [b"busy"]

    world.lock_grace_s = 0
    served.do(fall_silent)
    for key in "busy/old", "idle/old":
        s3.delete_object(Bucket=bucket, Key=key)
    listed = s3.list_objects_v2(Bucket=bucket, Delimiter="/")
    assert not listed.keys() & {"Contents", "CommonPrefixes"}
    served.do(wake)
    assert s3.get_object(Bucket=bucket, Key="busy/report")["Body"].read() == b"queued"
    s3.delete_object(Bucket=bucket, Key="busy/report")
    s3.delete_bucket(Bucket=bucket)
