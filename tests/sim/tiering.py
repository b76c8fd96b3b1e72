"""Tiering scenarios: `python -m tests.sim.tiering [--seed N] [SCENARIO ...]`."""

from __future__ import annotations

import argparse
import dataclasses
import os
from functools import partial
from typing import Any

import pytest
import trio

from cfs.core.errors import CfsError, Refused, Unavailable
from cfs.core.ids import ROOT_INO
from cfs.fs.root.cluster.health.detector import used_of
from cfs.fs.store.tier import inventory, objects
from tests.sim import buckets
from tests.sim.cluster import Cluster, Shape
from tests.sim.engine import simulate
from tests.sim.run import tracing
from tests.sim.sites import SimLinks
from tests.sim.tier_crashes import crash_at_every_step
from tests.sim.tier_scene import Scene, until
from tests.sim.versions import set_in_all_versions

MIB = 1 << 20
SMALL = Shape(metas=1, shards=1, groups=4)


async def evicted(scene: Scene, *paths: str, size: int = 200_001) -> None:
    await scene.write(*paths, size=size)
    await scene.add()
    await scene.do("tier_evict", path="/")
    assert scene.counts()[0] == 0


async def cold_hot_and_pinned(scene: Scene) -> None:
    await scene.write("/cold", "/busy", "/moved", "/keep/deep/file")
    await scene.add(after_s=10, recall_reads=3)
    await scene.do("tier_pin", path="/keep")
    for _ in range(5):
        await scene.verify("/busy")
        await trio.sleep(3)
    assert [await scene.is_tiered(path) for path in scene.files] == [True, False, True, False]
    await scene.command("tier_set", after_s=30)
    await scene.verify()
    await trio.sleep(5)
    assert await scene.is_tiered("/cold"), "one pass is not heat"
    await scene.verify("/cold")
    await scene.verify("/cold")

    async def move(files: Any) -> None:
        keep = await files.make_directories("/keep")
        await files.rename(ROOT_INO, b"moved", keep.ino, b"moved")

    await scene.client(move)
    await until(lambda: scene.counts() == (12, 0), 15)
    assert (await scene.job("tier_evict", path="/"))["result"]["pinned_segments"] == 2
    await scene.command("tier_unpin", path="/keep")
    await scene.do("tier_evict", path="/keep")
    assert scene.counts() == (0, 12)


async def watermarks(scene: Scene) -> None:
    def used() -> float:
        return max(used_of(m.node.service.stat().disks[0]) for m in scene.cluster.storages())

    await scene.add(high_percent=50, low_percent=30)
    for number in range(14):
        await scene.write(f"/{number}", size=MIB)
        await trio.sleep(1)
    assert not scene.objects()
    await scene.verify("/0")
    await scene.write("/14", size=2 * MIB)
    await until(lambda: used() <= 0.3, 20)
    await trio.sleep(3)
    assert used() > 0.25
    assert [await scene.is_tiered(path) for path in ("/0", "/1", "/14")] == [False, True, False]
    await scene.verify()


async def descent(scene: Scene) -> None:
    """Cold data passes through the lower storage class, although the tier's age is shorter."""

    async def where(path: str) -> set[tuple[str, bool]]:
        rows = (await scene.command("explain", path=path))["segments"]
        return {(row["storage_class"], row["tiered"]) for row in rows}

    async def passes(path: str, last: tuple[str, bool]) -> list[tuple[str, bool]]:
        places: list[tuple[str, bool]] = []
        while last not in places:
            places += await where(path) - set(places)
            await trio.sleep(2)
        return places

    await scene.command("class_create", name="cold", disks="any", profile=[1, 2])
    await scene.command(
        "class_create", name="hot", disks="ssd", profile=[2, 1], descend_to="cold", after_s=40
    )
    await scene.do("class_assign", path="/", name="hot")
    await scene.add(after_s=10)
    await scene.write("/file")
    assert await passes("/file", ("cold", True)) == [
        ("hot", False),
        ("cold", False),
        ("cold", True),
    ]
    await scene.verify()
    await scene.do("class_assign", path="/", name="default")
    assert await where("/file") == {("cold", True)}, "a change of class recalls nothing"
    await scene.command("class_set", name="hot", after_s=0)
    await scene.do("class_remove", name="cold")
    assert {name for name, _ in await where("/file")} == {"default"}
    await scene.verify()


async def failing_bucket(scene: Scene) -> None:
    paths = [f"/{number}" for number in range(20)]
    await evicted(scene, *paths, size=70_000)
    await scene.write("/local", "/garbage")
    scene.s3.latency_s = 12

    async def read_all(files: Any) -> None:
        async with trio.open_nursery() as nursery:
            for path in paths:
                nursery.start_soon(files.read_file, path)
            await trio.sleep(1)
            with trio.fail_after(0.5):
                assert await files.read_file("/local") == scene.files["/local"]
            scene.s3.latency_s = 2

    await scene.client(read_all)
    assert len(scene.s3.ranges) == 2 * len(paths), "one request per data fragment: no hedging"
    scene.s3.latency_s = 12
    await scene.verify("/0")
    await scene.until_reported("is slow")
    scene.s3.latency_s, scene.s3.error = 0.02, Unavailable("cannot be reached")
    await scene.unlink("garbage")
    await scene.unlink("0")
    await scene.command("tier_evict", path="/local")
    await scene.until_reported("cannot be reached")
    await until(lambda: scene.counts() == (3, 57))
    scene.s3.error, scene.s3.flips_bits = None, True
    await scene.until_reported("cannot be read back")
    assert scene.counts() == (3, 57)
    scene.s3.flips_bits = False
    await until(lambda: scene.counts() == (0, 60) and len(scene.objects()) == 20)
    await scene.verify()


async def lost_objects(scene: Scene) -> None:
    await evicted(scene, "/a", "/b", "/c", "/lost", "/damaged")
    *_, lost, damaged = scene.objects()
    saved = scene.s3.objects.pop(lost)
    scene.s3.objects[damaged] = scene.s3.objects[damaged][::-1]
    orphan, foreign = lost[:-4] + "ffff", lost[:-32] + "notes.txt"
    scene.s3.objects |= {orphan: b"x", foreign: b"x"}
    scene.cluster.metas()[0].kill()  # a new leader lists the bucket
    await scene.until_reported("lost or damaged 1 objects")

    async def read(files: Any) -> None:
        for path in ("/lost", "/damaged"):
            with trio.fail_after(10), pytest.raises(CfsError):
                await files.read_file(path)

    await scene.client(read)
    await scene.until_reported("lost or damaged 2 objects")
    await until(lambda: orphan not in scene.s3.objects)
    assert (await scene.job("job_start", kind="scrub", spec={"deep": True}))["findings"] == 2
    job = await scene.job("job_start", kind="tier-remove")
    assert (job["state"], len(scene.objects())) == ("failed", 4)
    await scene.command("job_control", id=job["id"], action="cancel")
    await trio.sleep(4)
    assert (await scene.command("tier_status"))["tier"]["state"] == "active"
    scene.s3.objects[lost] = saved
    await scene.unlink("damaged")
    await trio.sleep(5)
    await scene.do("job_start", kind="tier-remove")
    assert list(scene.s3.objects) == [foreign]
    await scene.verify()


async def drain_and_repair(scene: Scene) -> None:
    cluster = scene.cluster
    await evicted(scene, "/a", "/b", "/c", "/d")
    scene.s3.error = Unavailable("cannot be reached")  # stubs move without the bucket
    await cluster.admit("storage", "storage4")
    await cluster.wait_healthy(60)
    assert await cluster.operator.job("drain", node="storage1") == "done"
    assert cluster.machines["storage1"].node.service.stat().fragments == 0
    for name in ("storage2", "storage3"):  # more than the parity: one stub is enough
        machine = cluster.machines[name]
        machine.cut_power(None)
        machine.lose_disk()
        machine.replace_disk()
    await until(lambda: scene.counts() == (0, 12))
    scene.s3.error = None
    cluster.held_down |= {"storage2", "storage4"}
    for name in sorted(cluster.held_down):
        cluster.machines[name].kill()
    await scene.verify()
    await scene.command("job_start", kind="tier-remove")
    await trio.sleep(8)
    assert len(scene.objects()) == 4, "nodes that are down may have stubs"
    cluster.held_down.clear()
    await until(lambda: not scene.s3.objects)
    assert scene.counts() == (12, 0)
    await scene.verify()


async def maintenance(scene: Scene) -> None:
    await evicted(scene, "/a", "/snap/b", size=3 * MIB)
    assert not (await scene.job("job_start", kind="scrub", spec={"deep": True}))["findings"]
    assert scene.counts()[0] == 0, "scrub recalls nothing"

    async def shrink(files: Any) -> None:
        fh, attr = await files.create_file(ROOT_INO, b"a", 0o644, os.O_RDWR)
        scene.s3.ranges.clear()
        assert await files.read(fh, MIB, 10) == scene.files["/a"][MIB : MIB + 10]
        assert 0 < sum(scene.s3.ranges) < MIB // 2
        await files.setattr(attr.ino, size=100_000)
        await files.release(fh)

    first = scene.objects()[0]
    await scene.client(shrink)
    scene.files["/a"] = scene.files["/a"][:100_000]
    await until(lambda: first not in scene.s3.objects)  # compacted and collected
    await scene.command("snapshot_create", name="s")
    scene.files["/.snapshots/s/snap/b"] = scene.files["/snap/b"]
    await scene.write("/snap/b")
    await trio.sleep(20)
    await scene.verify()
    await scene.command("key_rotate")
    await scene.do("job_start", kind="reseal")
    await until(lambda: not scene.objects())  # no ciphertext of the old key is left
    await scene.verify()


async def second_site(scene: Scene) -> None:
    await evicted(scene, "/a", "/b")
    first = scene.cluster
    other = Scene(
        Cluster(
            seed="b",
            shape=SMALL,
            clock=first.clock,
            trace=first.trace,
            name="b.",
            primary=first,
            network=first.network,
        )
    )
    SimLinks.sites["b."] = other.cluster
    await other.start(first.nursery)
    with pytest.raises(Refused, match="another cluster"):
        await other.add()
    await other.add("s3://bucket/b", after_s=5)
    await until(lambda: other.counts()[1] and not other.counts()[0])
    assert scene.counts() == (0, 6), "replication recalls nothing"
    await other.command("site_failover", site=other.cluster.title)
    other.files = scene.files
    await other.verify()


SCENARIOS = {
    **{
        scenario.__name__: scenario
        for scenario in (
            cold_hot_and_pinned,
            watermarks,
            descent,
            failing_bucket,
            lost_objects,
            drain_and_repair,
            maintenance,
            second_site,
        )
    },
    **{f"crash_{v}": partial(crash_at_every_step, victims=v) for v in ("node", "leader", "all")},
}
SHAPES = {
    "watermarks": dataclasses.replace(SMALL, capacity=16 * MIB),
    "crash_leader": dataclasses.replace(SMALL, metas=3),
}


def run_scenario(name: str, seed: int, *, show: bool) -> None:
    async def main(clock: Any) -> None:
        cluster = Cluster(
            seed=f"tier{seed}",
            shape=SHAPES.get(name, SMALL),
            clock=clock,
            trace=tracing(clock, show=show),
            name="a." * (name == "second_site"),
        )
        SimLinks.sites = {cluster.name: cluster}
        scene = Scene(cluster)
        async with trio.open_nursery() as nursery:
            await scene.start(nursery)
            with trio.fail_after(3000 if name.startswith("crash") else 400):
                await SCENARIOS[name](scene)
            nursery.cancel_scope.cancel()

    simulate(main, seed)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("names", nargs="*", default=list(SCENARIOS))
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--show", action="store_true")
    options = parser.parse_args()
    inventory.PAGE_ROWS = objects.PAGE_MAX = buckets.PAGE_MAX = 3  # everything is paged
    set_in_all_versions("cfs.fs.node.meta_node", SiteLinks=SimLinks)
    for chosen in options.names:
        run_scenario(chosen, options.seed, show=options.show)
        print("held:", chosen, flush=True)
