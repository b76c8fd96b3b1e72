"""Tests that a client which dies while it writes does not delay S3 listings."""

from __future__ import annotations

import os

import pytest
import trio

from cfs.core.api.locking import LOCK_GRACE_S
from cfs.fs.client import description
from cfs.fs.client.description import describe
from cfs.fs.gateway.s3.objects.routes import GATEWAY, Bucket, Routes
from tests.unit.fs.client.world import World, run


def test_a_listing_shows_the_stored_state_of_a_dead_writers_file_and_folder(served, s3, bucket):
    for key in "log", "other", "busy/old", "idle/old":
        s3.put_object(Bucket=bucket, Key=key, Body=b"stored")

    async def die_while_writing() -> None:
        files = await served.world.client("laptop", flush_age_s=1000.0)
        busy = (await files.walk(f"/{bucket}/busy")).ino
        await files.list_directory(f"/{bucket}/busy")
        for name in b"a", b"b", b"c":
            await files.mkdir(busy, name, 0o755)
        assert files.client.delegations.is_delegated(busy)
        log = await files.open((await files.walk(f"/{bucket}/log")).ino, os.O_WRONLY)
        await files.write(log, 6, b" and more")
        served.world.cut.add("laptop")

    served.world.lock_grace_s = 3600
    served.do(die_while_writing)
    for listed, field in (s3.list_objects_v2, "Contents"), (s3.list_object_versions, "Versions"):
        page = listed(Bucket=bucket, Delimiter="/")
        assert {one["Key"]: one["Size"] for one in page[field]} == {"log": 6, "other": 6}
        assert [one["Prefix"] for one in page["CommonPrefixes"]] == ["busy/", "idle/"]
    for prefix in "log/", "log/below/":
        assert not s3.list_objects_v2(Bucket=bucket, Prefix=prefix)["KeyCount"]
        with pytest.raises(s3.exceptions.NoSuchKey):
            s3.get_object(Bucket=bucket, Key=prefix)
    served.world.cut.clear()
    assert s3.get_object(Bucket=bucket, Key="log")["Body"].read() == b"stored and more"


@pytest.mark.parametrize("name", ["log", "busy"])
def test_a_path_waits_for_a_silent_clients_directory_but_not_for_its_file(name: str) -> None:
    async def scenario(world: World) -> None:
        writer, reader = await world.client("a", flush_age_s=1000.0), await world.client("b")
        log = await writer.write_file("/log", b"old", sync=True)
        busy = await writer.mkdir(1, b"busy", 0o755)
        await reader.getattr(1)
        await writer.write(await writer.open(log.ino, os.O_WRONLY), 3, b"new")
        for child in b"a", b"b", b"c":
            await writer.mkdir(busy.ino, child, 0o755)
        assert writer.client.delegations.is_delegated(busy.ino)
        world.cut.add("a")
        began = trio.current_time()
        route = await Routes(reader).route(Bucket("b", 1, GATEWAY), f"{name}/".encode())
        has_waited = trio.current_time() - began > LOCK_GRACE_S - 1
        assert route.is_complete == has_waited == (name == "busy")

    run(scenario, seeds=1)


@pytest.mark.parametrize("case", ["slow", "dead", "dead, but not prompt"])
def test_only_a_prompt_listing_passes_a_writer_and_only_a_silent_one(
    case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(description, "CONCURRENCY", 2)

    async def scenario(world: World) -> None:
        writer, reader = await world.client("a", flush_age_s=1000.0), await world.client("b")
        inos = [(await writer.write_file(f"/{n}", b"old", sync=True)).ino for n in range(5)]
        for ino in inos:
            await writer.write(await writer.open(ino, os.O_WRONLY), 3, b"new")
        if case == "slow":
            world.reply_delay = lambda method, _: 3.0 * (method == "meta.mutate")
        else:
            world.cut.add("a")
        began = trio.current_time()
        found = await describe(reader, inos, b"user.a", prompt="not prompt" not in case)
        assert [found[ino].attr.size for ino in inos] == [6 if case == "slow" else 3] * 5
        assert (trio.current_time() - began > LOCK_GRACE_S - 1) == ("not prompt" in case)

    run(scenario, seeds=1)
