"""Tests that `cfs explain` names a stalled client instead of waiting for it."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import trio

from cfs.core.api import admin
from cfs.core.errors import DeadlineExceeded, NotFound
from cfs.fs.root.reports.contention import ContentionReports
from cfs.fs.root.reports.explain import Explainer
from cfs.fs.root.reports.insight import Insight
from cfs.fs.root.runtime.paths import Paths
from tests.unit.fs.client.world import Peer, Pool, World, run


async def explain(world: World, path: str) -> admin.Explained:
    async def call(_group: int, method: str, request: Any, *, timeout_s: float) -> Any:
        pool = Pool(world, Peer(world, "root"))
        return (await pool.call(world.shared.leader, method, request, timeout_s=timeout_s))[0]

    unused = mock.MagicMock()
    ports: dict[str, Any] = {
        "view": SimpleNamespace(map=world.map, node=lambda _node: None),
        "shards": SimpleNamespace(call=call),
    }
    paths = Paths(**ports)
    insight = Insight(
        **dict.fromkeys(("replica", "census", "usage", "sessions"), unused),
        paths=paths,
        explainer=Explainer(**ports, calls=unused, paths=paths, census=unused),
        contention=ContentionReports(**ports),
        shards=mock.Mock(kept_space=mock.AsyncMock(return_value=[])),
        nodes=tuple,
    )
    with mock.patch.object(Explainer, "_fragments", mock.AsyncMock(return_value={})):
        return await insight.table[admin.Explain](admin.Explain(path=path), "")


@pytest.mark.parametrize("is_stalled", [False, True])
def test_a_stalled_writer_is_named_beside_the_stored_state(*, is_stalled: bool) -> None:
    async def scenario(world: World) -> None:
        laptop = await world.client("laptop", flush_age_s=1000.0)
        ino = (await laptop.write_file("/log", b"old", sync=True)).ino
        await laptop.write(await laptop.open(ino, os.O_WRONLY), 3, b"new")
        if is_stalled:
            world.cut.add("laptop")
        report = await explain(world, "/log")
        assert report.size == sum(report.bytes.values()) == (3 if is_stalled else 6)
        assert "laptop holds the WRITE lease" in report.waits[0]

    run(scenario, seeds=1)


def test_the_stalled_holder_of_a_directory_on_the_path_is_named() -> None:
    async def scenario(world: World) -> None:
        laptop = await world.client("laptop")
        work = (await laptop.mkdir(1, b"work", 0o755)).ino
        await laptop.write_file("/work/stored", b"old", sync=True)
        await laptop.mknod(work, b"queued", 0o644)
        world.cut.add("laptop")
        assert "in /work, laptop holds" in "".join((await explain(world, "/work/stored")).waits)
        with pytest.raises(DeadlineExceeded, match=r"is not stored.*in /work, laptop holds"):
            await explain(world, "/work/queued")
        with pytest.raises(NotFound):
            await explain(world, "/missing")

    run(scenario, seeds=1)


def test_a_shard_that_does_not_answer_is_still_blamed() -> None:
    async def scenario(world: World) -> None:
        await (await world.client("laptop")).write_file("/log", b"old", sync=True)
        world.silent.add(world.shared.leader)
        with trio.fail_after(16), pytest.raises(DeadlineExceeded, match="node 1"):
            await explain(world, "/log")

    run(scenario, seeds=1)
