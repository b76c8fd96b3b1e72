"""Tests tree clone and restore: resumption, hard links, ownership and leftover files."""

from __future__ import annotations

import os
import stat
from typing import Any

import pytest
import trio

from cfs.core.api.meta import Caller
from cfs.core.api.snapshots import Snapshot
from cfs.core.errors import Refused
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands
from cfs.fs.client import entry_copier, tree_copy
from cfs.fs.client.files import Files
from cfs.fs.client.tree_copy import PARTIAL, TreeCopy, count
from tests.unit.fs.client.world import World, run


async def no_pace(_bytes: int) -> None:
    await trio.lowlevel.checkpoint()


async def create_tree(files: Files) -> int:
    """Create a tree with files, links and attributes; return its root inode."""
    top = await files.make_directories("/from/deep/er")
    for number in range(12):
        directory = ("/from", "/from/deep", "/from/deep/er")[number % 3]
        await files.write_file(f"{directory}/f{number}", b"x" * number * 9000, mode=0o640 + number)
    twin = await files.walk("/from/f3")
    await files.link(twin.ino, top.ino, b"twin")
    await files.link(twin.ino, (await files.walk("/from")).ino, b"third")
    await files.symlink((await files.walk("/from")).ino, b"link", b"deep/er")
    await files.make_directories("/from/empty")
    await files.setxattr((await files.walk("/from/f6")).ino, b"user.a", b"b")
    await files.setattr((await files.walk("/from/deep")).ino, mode=0o711, mtime_ns=5, uid=7)
    await files.sync()
    return (await files.walk("/from")).ino


async def describe_tree(files: Files, path: str) -> dict[str, Any]:
    """Return a tree's paths with their attributes, contents and hard-link identity."""
    seen: dict[int, str] = {}
    tree: dict[str, Any] = {}
    pending = [""]
    while pending:
        inside = pending.pop()
        attr = await files.walk(path + inside, follow=False)
        content: Any = attr.target
        if stat.S_ISREG(attr.mode):
            content = await files.read_file(path + inside)
        elif stat.S_ISDIR(attr.mode):
            listed = sorted(await files.list_directory(path + inside), key=lambda x: x.name)
            pending += [f"{inside}/{os.fsdecode(entry.name)}" for entry in listed]
        names = await files.listxattr(attr.ino)
        tree[inside] = (
            attr.mode,
            attr.uid,
            attr.gid,
            attr.mtime_ns,
            attr.nlink,
            content,
            names,
            seen.setdefault(attr.ino, inside),
        )
    return tree


async def run_copy(
    files: Files, source: int, steps: int, cursor: bytes = b"", *, never_in_place: bool = False
) -> TreeCopy | None:
    """Run some steps of a directory tree copy; return the unfinished copy, or None if done."""
    mark = b"%d" % files.client.session.id
    copy = TreeCopy(
        files,
        restore=False,
        remove=False,
        caller=None,
        mark=mark,
        pace=no_pace,
        never_in_place=never_in_place,
    )
    if cursor:
        await copy.resume(cursor)
    else:
        await copy.begin(source, int(ROOT_INO), b"to")
    for _ in range(steps):
        if not await copy.step():
            return None
    return copy


@pytest.mark.slow
@pytest.mark.parametrize("steps", [0, 1, 2, 3, 5, 8, 13])
def test_interrupted_copy_resumes_and_completes(
    steps: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entry_copier, "PAGE", 3)

    async def scenario(world: World) -> None:
        creator, first, second = [await world.client(name) for name in "abc"]
        source = await create_tree(creator)
        begun = await run_copy(first, source, steps)
        assert begun is not None
        cursor = tree_copy.msgspec.msgpack.encode(begun.cursor)
        await first.sync()
        for _ in range(3):  # progress beyond the saved cursor
            await begun.step()
        (await begun._files.create(begun.cursor.stack[-1].target, PARTIAL + b"left", 0o100600))[0]
        await first.close()
        assert await run_copy(second, source, 1000, cursor) is None
        await second.sync()
        assert await describe_tree(creator, "/to") == await describe_tree(creator, "/from")

    run(scenario, seeds=1)


def test_exclusive_mount_never_sees_a_partial_file(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Test that an `--exclusive` mount never sees a partly copied file during a tree copy.

    A copied file is linked only when complete, as a sole-client mount caches sizes forever.
    """

    async def scenario(world: World) -> None:
        files = await world.client("a")
        source = await create_tree(files)
        wanted = {len(x[5]) for x in (await describe_tree(files, "/from")).values() if x[5]}
        create, link = files.create, files.link
        named: list[int] = []

        async def creating(parent: int, name: bytes, mode: int, **more: Any) -> Any:
            assert not stat.S_ISREG(mode)
            return await create(parent, name, mode, **more)

        async def linking(ino: int, *more: Any, **named_: Any) -> Any:
            named.append((await files.getattr(ino)).size)
            return await link(ino, *more, **named_)

        monkeypatch.setattr(files, "create", creating)
        monkeypatch.setattr(files, "link", linking)
        assert await run_copy(files, source, 1000, never_in_place=True) is None
        assert {size for size in named if size} == wanted - {len("deep/er")}
        assert await describe_tree(files, "/to") == await describe_tree(files, "/from")

    run(scenario)


def test_remove_option_deletes_entries_missing_from_the_source() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        source = await create_tree(files)
        assert await run_copy(files, source, 1000) is None
        await files.make_directories("/to/deep/new/er")
        await files.write_file("/to/deep/new/er/file", b"x")
        await files.unlink((await files.walk("/to")).ino, b"f6")
        await files.write_file("/to/f6", b"other")
        await files.unlink((await files.walk("/to")).ino, b"link")
        await files.make_directories("/to/link/dir")
        copy = TreeCopy(files, restore=False, remove=True, caller=None, mark=b"x", pace=no_pace)
        await copy.begin(source, (await files.walk("/to")).ino, b"")
        while await copy.step():
            pass
        assert await describe_tree(files, "/to") == await describe_tree(files, "/from")
        assert copy.cursor.done.removed == 5
        assert copy.cursor.done.entries == await count(files, source, None)

    run(scenario)


def test_unprivileged_copy_checks_permissions_and_belongs_to_the_caller() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        source = await create_tree(files)
        home = await files.mkdir(1, b"home", 0o755, uid=5, gid=5)
        caller = Caller(5, 5)
        copy = TreeCopy(files, restore=False, remove=False, caller=caller, mark=b"x", pace=no_pace)
        await copy.begin((await files.walk("/from/f6")).ino, home.ino, b"mine")
        mine = await files.walk("/home/mine")
        assert (mine.uid, mine.gid, mine.size) == (5, 5, 54000)
        with pytest.raises(tree_copy.FsError):
            await copy.begin(source, int(ROOT_INO), b"not-his")
        with pytest.raises(Refused):
            await copy.begin(source, (await files.walk("/from/deep")).ino, b"into")

    run(scenario)


async def snapshot(world: World, files: Files, path: str) -> int:
    """Take a snapshot and return the inode of `path` in it."""
    await files.sync()
    batch = commands.Batch(world.clock.time_ns(), (commands.TakeSnapshot(epoch=1),))
    await world.groups[1].propose(commands.encode_batch(batch))
    world.snapshots = (Snapshot(epoch=1, name="then", scope=1, path="/", created_ms=0),)
    return (await files.walk("/.snapshots/then" + path)).ino


def test_the_parent_of_a_snapshots_top_is_the_directory_of_snapshots() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        await files.make_directories("/from")
        ino = await snapshot(world, files, "/from")
        for path in "/.snapshots/then", "/.snapshots", "/":
            ino = (await files.lookup(ino, b"..")).ino
            assert ino == (await files.walk(path)).ino

    run(scenario)


def restorer(files: Files, caller: Caller | None = None) -> TreeCopy:
    mark = b"1-%d" % files.client.session.id
    return TreeCopy(files, restore=True, remove=True, caller=caller, mark=mark, pace=no_pace)


@pytest.mark.slow
@pytest.mark.parametrize("unsaved", [2, 1000])
@pytest.mark.parametrize("steps", [1, 4, 8, 12])
def test_a_restore_that_is_killed_is_finished_from_its_last_cursor(
    steps: int, unsaved: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entry_copier, "PAGE", 3)

    async def scenario(world: World) -> None:
        user, first, second = [await world.client(name) for name in "abc"]
        top = await create_tree(user)
        before, source = await describe_tree(user, "/from"), await snapshot(world, user, "/from")
        await user.write_file("/from/f3", b"damage")
        await user.unlink(top, b"third")
        await user.rename(top, b"deep", top, b"moved")
        killed = restorer(first)
        await killed.begin(source, int(ROOT_INO), b"from")
        for _ in range(steps):
            assert await killed.step()
        cursor = tree_copy.msgspec.msgpack.encode(killed.cursor)
        for _ in range(unsaved):
            await killed.step()
        await first.close()
        resumed = restorer(second)
        await resumed.resume(cursor)
        while await resumed.step():
            pass
        assert await describe_tree(user, "/from") == before

    run(scenario, seeds=1)


def test_a_restored_name_is_linked_to_its_unchanged_file_outside_the_tree() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        top = await create_tree(files)
        source = await snapshot(world, files, "/from/third")
        await files.unlink(top, b"third")
        await restorer(files).begin(source, top, b"third")
        assert (await files.walk("/from/third")).ino == (await files.walk("/from/f3")).ino

    run(scenario, seeds=1)


def test_a_user_restores_read_only_directories_and_gains_no_set_id_file() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        home = await files.mkdir(1, b"home", 0o555, uid=5, gid=5)
        for name, owner in ((b"mine", 5), (b"theirs", 6)):
            await files.mknod(home.ino, name, 0o6755, uid=owner, gid=owner)
        source = await snapshot(world, files, "/home")
        for name in (b"mine", b"theirs"):
            await files.unlink(home.ino, name)
        copy = restorer(files, Caller(5, 5))
        await copy.begin(source, int(ROOT_INO), b"home")
        while await copy.step():
            pass
        attrs = [await files.walk(f"/home/{name}") for name in ("", "mine", "theirs")]
        assert [(stat.S_IMODE(a.mode), a.uid) for a in attrs] == [
            (0o555, 5),
            (0o6755, 5),
            (0o755, 5),
        ]

    run(scenario, seeds=1)


def test_restore_sets_flags_and_reports_a_conflicting_protected_file() -> None:
    paths = ("/from/f6", "/from/f3", "/from/deep")

    async def restore(files: Files, source: int) -> None:
        copy = restorer(files)
        await copy.begin(source, int(ROOT_INO), b"from")
        while await copy.step():
            pass

    async def set_immutable(files: Files, *, on: bool) -> None:
        for path in paths:
            await files.retention.set_flags((await files.walk(path)).ino, immutable=on)

    async def scenario(world: World) -> None:
        files = await world.client("a")
        top = await create_tree(files)
        await set_immutable(files, on=True)
        before, source = await describe_tree(files, "/from"), await snapshot(world, files, "/from")
        await set_immutable(files, on=False)
        await entry_copier.EntryCopier(files, None).remove(1, b"from", await files.getattr(top))
        for _ in range(2):  # the second run finds the files protected but already correct
            await restore(files, source)
            assert await describe_tree(files, "/from") == before
            assert all(entry_copier.flagged(attr) for attr in [await files.walk(p) for p in paths])
        await set_immutable(files, on=False)
        await files.write_file("/from/f3", b"changed")
        await set_immutable(files, on=True)
        with pytest.raises(tree_copy.FsError, match=r"/from/(f3|third): .*chattr -i"):
            await restore(files, source)
        assert not [
            name for name in await describe_tree(files, "/from") if PARTIAL.decode() in name
        ]

    run(scenario, seeds=1)
