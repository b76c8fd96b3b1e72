"""Tests that deleting a folder's last key spares the files that a silent client has queued."""

from __future__ import annotations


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
        world.cut.clear()
        files = world.clients["sleeper"]
        await files.sync()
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
