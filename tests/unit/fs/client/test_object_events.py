"""The events that the changes of mounts and other clients raise in a subscribed tree."""

from __future__ import annotations

import functools
import os
import stat
from collections import Counter
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace

from cfs.core import object_names
from cfs.core.api.cluster import Role
from cfs.core.api.meta import SetXattr
from cfs.core.api.methods import META_INTERNAL
from cfs.core.errors import Unavailable
from cfs.core.meta import announcing, commands, index_check, keys, outbox, place_check, places, read
from cfs.fs.client import tree_copy
from cfs.fs.client.files import Files
from cfs.fs.client.names import RENAME_EXCHANGE
from cfs.fs.meta.journal.replayer import Replayer
from cfs.fs.meta.shard import announcer
from cfs.fs.recovery import path_restore
from cfs.fs.root.sites import copying
from tests.unit.fs.client import world as worlds
from tests.unit.fs.client.receiver import Receiver
from tests.unit.fs.client.world import Clock, World

SETTLE_S = 3.0


class Scene(Receiver):
    """A mount, and the directory `/in` with the reader `r`."""

    files: Files
    top: int

    async def start(self) -> None:
        self.files = await self.world.client("mount")
        await self.write("/in/old/file", "/out/file")
        self.top = await self.ino("/in")
        await self.files.sync()
        await self.subscribe({self.top: ["r"]})

    async def ino(self, path: str) -> int:
        return (await self.files.walk(path)).ino

    async def link(self, path: str) -> tuple[int, bytes]:
        parent, _, name = path.rpartition("/")
        return await self.ino(parent or "/"), name.encode()

    async def write(self, *paths: str, size: int = 3) -> None:
        for path in paths:
            await self.files.make_directories(path.rpartition("/")[0])
            await self.files.write_file(path, bytes(size))

    async def move(self, old: str, new: str, flags: int = 0) -> None:
        await self.files.rename(*await self.link(old), *await self.link(new), flags)

    async def remove(self, path: str) -> None:
        await self.files.unlink(*await self.link(path))

    async def news(self, wait_s: float = SETTLE_S, tree: int = 0) -> list[str]:
        """Return the new events by key, as `+KEY:SIZE` and `-KEY`."""
        await trio.sleep(wait_s)
        assert not self.faults()
        events = sorted(await self.take(tree or self.top), key=lambda event: event.key)
        return [f"+{e.key.decode()}:{e.size}" if e.etag else f"-{e.key.decode()}" for e in events]

    def records(self) -> Counter[str]:
        found = self.world.shared.state.scan(b"A", b"z")
        return Counter(chr(key[0]) for key, _ in found if key[0] in b"pUJBC")

    def faults(self) -> list[bytes]:
        state = self.world.shared.state
        pages = (index_check.IndexPage(prefix=prefix) for prefix in place_check.PREFIXES)
        return [key for page in pages for key in index_check.page(state, page).keys]


def scenario(test: Callable[..., Any]) -> Callable[..., None]:
    def run(monkeypatch: pytest.MonkeyPatch) -> None:
        async def main(world: World) -> None:
            scene = Scene(world)
            await scene.start()
            await test(scene, *([monkeypatch] if test.__code__.co_argcount > 1 else []))

        monkeypatch.setattr(worlds, "Clock", Clock)  # a served S3 gateway may have replaced it
        worlds.run(main)

    functools.update_wrapper(run, test)
    del run.__wrapped__
    return run


@scenario
async def test_a_file_is_announced_after_its_last_close_and_its_data(s: Scene) -> None:
    assert await s.news() == []
    first, attr = await s.files.create_file(s.top, b"a", 0o644, os.O_WRONLY, uid=7)
    second = await s.files.open(attr.ino, os.O_WRONLY)
    await s.files.open(attr.ino, os.O_RDONLY)
    await s.files.write(first, 0, b"part")
    await s.files.fsync(first)
    await s.files.release(first)
    assert await s.news(20) == []
    s.world.data.fail = [Unavailable("no storage node")] * 10
    await s.files.write(second, 4, bytes(100_000))
    await s.files.release(second)
    assert await s.news() == []
    assert await s.news(10) == ["+a:100004"]
    assert await s.news() == []


@scenario
async def test_each_kind_of_change(s: Scene) -> None:
    await s.write("/in/empty", size=0)
    await s.write("/in/old/file", "/in/new/deep/file", size=5)
    await s.files.symlink(s.top, b"symlink", b"empty")
    await s.files.mknod(s.top, b"fifo", stat.S_IFIFO | 0o644)
    assert await s.news() == ["+empty:0", "+new/deep/file:5", "+old/file:5"]
    await s.files.setattr(await s.ino("/in/empty"), mode=0o600, mtime_ns=1)
    await s.files.setxattr(await s.ino("/in/empty"), b"user.x", b"1")
    await s.files.setattr(await s.ino("/in/old/file"), size=2)
    await s.remove("/in/new/deep/file")
    assert await s.news() == ["-new/deep/file", "+old/file:2"]
    await s.move("/out/file", "/in/old/file")
    await s.move("/in/empty", "/in/renamed")
    assert await s.news() == ["-empty", "+old/file:3", "+renamed:0"]
    await s.move("/in/old/file", "/in/renamed", RENAME_EXCHANGE)
    assert await s.news() == ["+old/file:0", "+renamed:3"]
    await s.move("/in/symlink", "/in/renamed")
    await s.move("/in/old/file", "/out/file")
    assert await s.news() == ["-old/file", "-renamed"]


@scenario
async def test_short_lived_names_raise_nothing_but_the_end_of_a_known_key(s: Scene) -> None:
    await s.write("/in/.part", "/in/.tmp", "/in/.s3~1")
    await s.move("/in/.part", "/in/done")
    await s.move("/in/.tmp", "/in/old/file")
    await s.remove("/in/old/file")
    assert await s.news() == ["+done:3", "-old/file"]


@scenario
async def test_the_copies_of_restores_are_announced_only_under_their_final_names(s: Scene) -> None:
    prefixes = (tree_copy.PARTIAL, path_restore.STAGING, copying.TEMPORARY)
    await s.write(*(f"/in/{prefix.decode()}1/tree/file" for prefix in prefixes), "/in/.cfs-own")
    assert await s.news() == ["+.cfs-own:3"]
    await s.move(f"/in/{path_restore.STAGING.decode()}1/tree", "/in/restored")
    assert await s.news() == ["+restored/file:3"]


@scenario
async def test_every_link_of_a_file_is_a_key(s: Scene, monkeypatch: Any) -> None:
    monkeypatch.setattr(announcing, "PLACES_MAX", 2)
    ino = await s.ino("/out/file")
    for name in (b"a", b"b", b"c"):
        await s.files.link(ino, s.top, name)
    assert await s.news() == ["+a:3", "+b:3", "+c:3"]
    await s.move("/in/a", "/in/b")  # rename(2) does nothing
    await s.write("/out/file", size=4)
    assert await s.news() == ["+a:4", "+b:4"]
    await s.remove("/in/a")
    assert await s.news() == ["-a"]


@scenario
async def test_a_moved_directory_is_reported_file_by_file(s: Scene) -> None:
    names = [f"d/{number:03}" for number in range(140)]
    await s.write(*(f"/out/job/{name}" for name in names), size=1)
    await s.move("/out/job", "/in/a")
    assert await s.news() == [f"+a/{name}:1" for name in names]
    await s.move("/in/a", "/in/b")
    assert await s.news() == [f"-a/{n}" for n in names] + [f"+b/{n}:1" for n in names]
    await s.move("/in/b", "/out/job")
    assert await s.news() == [f"-b/{name}" for name in names]
    assert s.records() == {"B": 1, "p": 3}


@scenario
async def test_a_slow_walk_does_not_remove_a_key_that_is_in_use_again(s: Scene) -> None:
    apply = s.world.shared.machine.apply
    empty = commands.encode_batch(commands.Batch(1, (commands.InitShard(root=False),)))
    s.world.shared.machine.apply = lambda kv, index, entry: apply(
        kv, index, empty if b"walktrees" in entry else entry
    )
    await s.move("/in/old", "/in/older")
    await s.write("/in/old/file", size=9)
    assert await s.news() == ["+old/file:9"]
    del s.world.shared.machine.apply
    assert await s.news() == ["+older/file:3"]
    await s.remove("/in/old/file")
    await s.files.rmdir(s.top, b"old")
    await s.move("/in/older", "/in/old")
    assert await s.news() == ["-old/file", "+old/file:3", "-older/file"]


@scenario
async def test_a_writer_without_closes_must_be_quiet(s: Scene) -> None:
    s.files.handles.sees_closes = False
    await s.write("/in/empty", size=0)
    for size in (1, 2, 3):
        await s.write("/in/a", size=size)
        assert await s.news(announcer.QUIET_S - 1) == []
    assert await s.news() == ["+a:3"]
    assert await s.news(announcer.QUIET_EMPTY_S) == ["+empty:0"]


@scenario
async def test_an_open_file_waits_through_elections_and_silence_until_its_session_ends(
    s: Scene, monkeypatch: Any
) -> None:
    monkeypatch.setattr(Replayer, "_collect", AsyncMock(return_value=[]))
    writer = await s.world.client("writer")
    fh, _ = await writer.create_file(s.top, b"a", 0o644, os.O_WRONLY)
    await writer.write(fh, 0, b"part")
    await writer.fsync(fh)
    s.world.lead(2)
    assert await s.news(10) == []
    s.world.cut.add("writer")
    assert await s.news(100) == []
    await s.command(1, commands.ExpireSession(session=writer.client.session.id), timeout_s=5)
    assert await s.news() == ["+a:4"]


@scenario
async def test_an_open_file_that_another_client_brings_in_waits_for_its_close(s: Scene) -> None:
    writer, handles = await s.world.client("writer"), []
    await s.write("/folder/closed")
    for parent, name in (("/out", b"moved"), ("/out", b"linked"), ("/folder", b"below")):
        fh, _ = await writer.create_file(await s.ino(parent), name, 0o644, os.O_WRONLY)
        await writer.write(fh, 0, b"part")
        handles.append(fh)
    await s.move("/out/moved", "/in/moved")
    await s.files.link(await s.ino("/out/linked"), s.top, b"linked")
    await s.move("/folder", "/in/folder")
    assert await s.news(20) == ["+folder/closed:3"]
    for fh in handles:
        await writer.write(fh, 4, b"rest")
        await writer.release(fh)
    assert await s.news() == ["+folder/below:8", "+linked:8", "+moved:8"]


@scenario
async def test_an_empty_open_file_that_is_brought_in_waits_for_its_close(s: Scene) -> None:
    writer = await s.world.client("writer")
    fh, _ = await writer.create_file(await s.ino("/out"), b"a", 0o644, os.O_WRONLY)
    await s.move("/out/a", "/in/a")
    assert await s.news(20) == []
    await writer.release(fh)
    assert await s.news() == ["+a:0"]


@scenario
async def test_a_file_that_is_brought_in_is_quiet_since_its_last_write(s: Scene) -> None:
    nfs = await s.world.client("nfs")
    nfs.handles.sees_closes = False
    await nfs.write_file("/out/early", b"1")
    await trio.sleep(2 * announcer.QUIET_S)
    await nfs.write_file("/out/late", b"1")
    for name in ("early", "late"):
        await s.move(f"/out/{name}", f"/in/{name}")
    assert await s.news() == ["+early:1"]
    assert await s.news(announcer.QUIET_S) == ["+late:1"]


@scenario
async def test_a_dead_writer_does_not_hold_up_the_next(s: Scene, monkeypatch: Any) -> None:
    monkeypatch.setattr(Replayer, "_collect", AsyncMock(return_value=[]))
    writer = await s.world.client("writer")
    fh, _ = await writer.create_file(s.top, b"a", 0o644, os.O_WRONLY)
    await writer.fsync(fh)
    s.world.cut.add("writer")
    assert await s.news(100) == []
    await s.write("/in/a")
    assert await s.news() == ["+a:3"]


@scenario
async def test_the_files_of_a_dead_gateway_are_announced(s: Scene, monkeypatch: Any) -> None:
    monkeypatch.setattr(Replayer, "_collect", AsyncMock(return_value=[]))
    gateway = await s.world.client("smb", role=Role.GATEWAY)
    fh, _ = await gateway.create_file(s.top, b"a", 0o644, os.O_WRONLY)
    await gateway.fsync(fh)
    s.world.cut.add("smb")
    assert await s.news(30) == []
    assert await s.news(70) == ["+a:0"]


@scenario
async def test_announcements_and_walks_wait_for_space_but_removals_do_not(s: Scene) -> None:
    await s.write("/in/a")
    await s.files.sync()
    s.world.disks_full = True
    await s.remove("/in/old/file")
    await s.move("/out", "/in/moved")
    assert await s.news() == ["-old/file"]
    s.world.disks_full = False
    assert await s.news() == ["+a:3", "+moved/file:3"]


@scenario
async def test_all_of_the_latest_writers_must_have_closed(s: Scene, monkeypatch: Any) -> None:
    monkeypatch.setattr(announcing, "WRITERS_MAX", 2)
    ino, opened = await s.ino("/in/old/file"), []
    for number in range(3):
        files = await s.world.client(f"writer{number}")
        opened.append((files, await files.open(ino, os.O_WRONLY)))
        await files.write(opened[-1][1], 3 + number, b"x")
        await files.fsync(opened[-1][1])
    for (files, fh), expected in zip(opened[:0:-1], ([], ["+old/file:6"]), strict=True):
        await files.release(fh)
        assert await s.news() == expected


@scenario
async def test_nested_trees_and_the_end_of_a_subscription(s: Scene, monkeypatch: Any) -> None:
    monkeypatch.setattr(outbox, "PAGE_EVENTS_MAX", 1)
    inner = await s.ino("/in/old")
    await s.subscribe({s.top: ["r"], inner: ["r"]})
    await s.write("/in/old/a", "/in/b")
    assert await s.news(tree=inner) == ["+a:3"]
    await s.subscribe({s.top: ["r", "late"]})
    assert await s.take(s.top, "late") == []
    assert await s.news() == ["+b:3", "+old/a:3"]
    await s.write("/in/c", "/in/d", "/in/e")
    await trio.sleep(SETTLE_S)
    for _ in range(3):
        await s.subscribe({})
    assert await s.news() == []
    assert not s.records()
    assert read.totals(s.world.shared.state).event_bytes == 0


@scenario
async def test_late_commands_change_nothing(s: Scene) -> None:
    with pytest.raises(Unavailable):
        await s.command(1, commands.Subscribe(version=0, readers={}), timeout_s=5)
    await s.write("/in/a", "/in/b")
    await trio.sleep(SETTLE_S)
    page = await s.feed.read(s.top, "r")
    await s.feed.acknowledge(page, 1)
    assert (await s.feed.read(s.top, "r")).events == page.events[1:]
    await s.subscribe({})
    await s.subscribe({s.top: ["r"]})
    await s.write("/in/c")
    await trio.sleep(SETTLE_S)
    await s.feed.acknowledge(page)
    assert await s.news() == ["+c:3"]


@scenario
async def test_a_full_backlog_drops_its_oldest_events_and_counts_them(
    s: Scene, monkeypatch: Any
) -> None:
    monkeypatch.setattr(outbox, "TREE_BYTES_MAX", 500)
    other = await s.ino("/out")
    await s.subscribe({s.top: ["r", "dead"], other: ["r"]})
    for number in range(10):
        await s.write(f"/in/{number}")
        assert await s.news() == [f"+{number}:3"]
    backlogs = await s.feed.backlogs()
    assert backlogs[s.top, "r"] == (0, 0, 0)
    assert backlogs[s.top, "dead"][:2] == (5, 5)
    monkeypatch.setattr(outbox, "SHARD_BYTES_MAX", 500)
    monkeypatch.setattr(outbox, "TREE_BYTES_MIN", 250)
    for number in (1, 2, 3):
        await s.write(f"/out/{number}")
        await s.files.sync()
    assert await s.news(tree=other) == ["+2:3", "+3:3"]
    assert [event.key for event in await s.take(s.top, "dead")] == [b"5", b"6", b"7", b"8", b"9"]
    assert (await s.feed.backlogs())[s.top, "dead"] == (0, 5, 0)


@scenario
async def test_paths_that_are_no_keys(s: Scene) -> None:
    parent = s.top
    await s.files.mknod(parent, b"caf\xe9", 0o644)
    for _ in range(places.PATH_BYTES_MAX // 256 + 1):
        parent = (await s.files.mkdir(parent, b"d" * 255, 0o755)).ino
        await s.files.mknod(parent, b"f", 0o644)
    assert object_names.KEY_BYTES_MAX == 4 * 256
    fitting = [f"+{('d' * 255 + '/') * depth}f:0" for depth in (3, 2, 1)]
    assert await s.news() == ["+caf\uefe9:0", *fitting]
    assert not places.read(s.world.shared.state, parent)


@scenario
async def test_fsck_finds_and_repairs_wrong_places(s: Scene) -> None:
    state, ino, outside = (
        s.world.shared.state,
        await s.ino("/in/old/file"),
        await s.ino("/out/file"),
    )
    state.put(keys.places(outside), state.get(keys.places(ino)))
    state.delete(keys.places(ino))
    assert s.faults() == [keys.places(outside), keys.walk(await s.ino("/in/old"))]
    await s.command(1, commands.Reindex(keys=tuple(s.faults())), timeout_s=5)
    assert await s.news() == []
    await s.remove("/in/old/file")
    assert await s.news() == ["-old/file"]


def test_a_subscription_costs_other_directories_no_commit_call_or_write() -> None:
    def costs(*, is_subscribed: bool) -> Counter[str]:
        counts: Counter[str] = Counter()

        async def main(world: World) -> None:
            scene, state = Scene(world), world.shared.state
            await scene.start()
            if not is_subscribed:  # as if it had never been
                totals = replace(read.totals(state), event_clock=0)
                state.put(keys.STATE, read.STATE.encode(totals, 0))
            await trio.sleep(10)
            world.log.clear()
            put, applied = state.put, state.applied
            state.put = lambda key, value: (counts.update(["writes"]), put(key, value))
            for number in range(20):
                await scene.write(f"/out/d/{number}")
                await scene.move(f"/out/d/{number}", f"/out/{number}")
                await scene.files.sync()
                await scene.remove(f"/out/{number}")
            await scene.files.sync()
            counts.update(m for m, _, _ in world.log if m not in {"meta.renew", META_INTERNAL})
            counts["commits"] = state.applied - applied
            del state.put

        worlds.run(main, seeds=1)
        return counts

    assert costs(is_subscribed=True) == costs(is_subscribed=False)


@scenario
async def test_an_event_does_not_depend_on_the_depth_of_the_stack(s: Scene) -> None:
    """Replicas apply an entry at different depths, and a JSON parser gives up at one of them."""
    values = {
        "flat": b'"\\"' + b"[" * 2000 + b'"',
        "limit": b"[" * (announcing.DEPTH_MAX - 1) + b"]" * (announcing.DEPTH_MAX - 1),
        "deep": b"[" * announcing.DEPTH_MAX + b"]" * announcing.DEPTH_MAX,
    }
    for name, value in values.items():
        await s.write(f"/out/{name}")
        await s.files.sync()
        attr = await s.files.walk(f"/out/{name}")
        text = b'{"version":%d,"etag":"kept","x":%s}' % (attr.data_version, value)
        op = SetXattr(ino=attr.ino, name=object_names.METADATA_XATTR, value=text)
        await s.files.client.session.mutate(0, op, deadline=s.files.client.deadline())
        await s.move(f"/out/{name}", f"/in/{name}")
    await trio.sleep(SETTLE_S)
    kept = {event.key: event.etag == "kept" for event in await s.take(s.top)}
    assert kept == {b"flat": True, b"limit": True, b"deep": False}
