"""Taking trees over: whole whatever interrupts it, exact with links, holes, owners, leftovers."""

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
from cfs.fs.client import tree_copy, whole_entries
from cfs.fs.client.files import Files
from cfs.fs.client.tree_copy import PARTIAL, TreeCopy, count
from tests.unit.fs.client.world import World, run


async def no_pace(_bytes: int) -> None:
    await trio.lowlevel.checkpoint()


async def grow(files: Files) -> int:
    """Make a tree with a little of everything; give its top."""
    top = await files.make_directories("/from/deep/er")
    for number in range(12):
        place = ("/from", "/from/deep", "/from/deep/er")[number % 3]
        await files.write_file(f"{place}/f{number}", b"x" * number * 9000, mode=0o640 + number)
    twin = await files.walk("/from/f3")
    await files.link(twin.ino, top.ino, b"twin")
    await files.link(twin.ino, (await files.walk("/from")).ino, b"third")
    await files.symlink((await files.walk("/from")).ino, b"link", b"deep/er")
    await files.make_directories("/from/empty")
    await files.setxattr((await files.walk("/from/f6")).ino, b"user.a", b"b")
    await files.setattr((await files.walk("/from/deep")).ino, mode=0o711, mtime_ns=5, uid=7)
    await files.sync()
    return (await files.walk("/from")).ino


async def picture(files: Files, path: str) -> dict[str, Any]:
    """Show a tree: names, attributes, contents, and which names are one file."""
    seen: dict[int, str] = {}
    found: dict[str, Any] = {}
    left = [""]
    while left:
        inside = left.pop()
        attr = await files.walk(path + inside, follow=False)
        content: Any = attr.target
        if stat.S_ISREG(attr.mode):
            content = await files.read_file(path + inside)
        elif stat.S_ISDIR(attr.mode):
            listed = sorted(await files.list_directory(path + inside), key=lambda x: x.name)
            left += [f"{inside}/{os.fsdecode(one.name)}" for one in listed]
        names = await files.listxattr(attr.ino)
        found[inside] = (
            attr.mode, attr.uid, attr.gid, attr.mtime_ns, attr.nlink, content, names,
            seen.setdefault(attr.ino, inside),
        )  # fmt: skip
    return found


async def take(
    files: Files, source: int, steps: int, cursor: bytes = b"", *, anew: bool = False
) -> TreeCopy | None:
    """Go on for some steps; None when it is through."""
    mark = b"%d" % files.client.session.id
    one = TreeCopy(files, restore=False, remove=False, caller=None, mark=mark, pace=no_pace,
                 anew=anew)  # fmt: skip
    if cursor:
        await one.resume(cursor)
    else:
        await one.begin(source, int(ROOT_INO), b"to")
    for _ in range(steps):
        if not await one.step():
            return None
    return one


@pytest.mark.slow
@pytest.mark.parametrize("steps", [0, 1, 2, 3, 5, 8, 13])
def test_whoever_goes_on_after_an_interruption_makes_it_whole(
    steps: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(whole_entries, "PAGE", 3)

    async def scenario(world: World) -> None:
        maker, first, second = [await world.client(name) for name in "abc"]
        source = await grow(maker)
        begun = await take(first, source, steps)
        assert begun is not None
        cursor = tree_copy.msgspec.msgpack.encode(begun.cursor)
        await first.sync()
        for _ in range(3):  # done, but not remembered
            await begun.step()
        (await begun._files.create(begun.cursor.way[-1].target, PARTIAL + b"left", 0o100600))[0]
        await first.close()
        assert await take(second, source, 1000, cursor) is None
        await second.sync()
        assert await picture(maker, "/to") == await picture(maker, "/from")

    run(scenario, seeds=1)


def test_beside_an_exclusive_mount_nobody_meets_half_a_file(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its kernel would keep the size it saw, so a name shows the whole file from the first."""

    async def scenario(world: World) -> None:
        files = await world.client("a")
        source = await grow(files)
        wanted = {len(x[5]) for x in (await picture(files, "/from")).values() if x[5]}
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
        assert await take(files, source, 1000, anew=True) is None
        assert {size for size in named if size} == wanted - {len("deep/er")}
        assert await picture(files, "/to") == await picture(files, "/from")

    run(scenario)


def test_what_is_only_in_the_target_goes_when_it_shall() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        source = await grow(files)
        assert await take(files, source, 1000) is None
        await files.make_directories("/to/deep/new/er")
        await files.write_file("/to/deep/new/er/file", b"x")
        await files.unlink((await files.walk("/to")).ino, b"f6")
        await files.write_file("/to/f6", b"other")
        await files.unlink((await files.walk("/to")).ino, b"link")
        await files.make_directories("/to/link/dir")
        one = TreeCopy(files, restore=False, remove=True, caller=None, mark=b"x", pace=no_pace)
        await one.begin(source, (await files.walk("/to")).ino, b"")
        while await one.step():
            pass
        assert await picture(files, "/to") == await picture(files, "/from")
        assert one.cursor.done.removed == 5
        assert one.cursor.done.entries == await count(files, source, None)

    run(scenario)


def test_others_than_root_take_what_they_may_and_own_it() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        source = await grow(files)
        home = await files.mkdir(1, b"home", 0o755, uid=5, gid=5)
        who = Caller(5, 5)
        one = TreeCopy(files, restore=False, remove=False, caller=who, mark=b"x", pace=no_pace)
        await one.begin((await files.walk("/from/f6")).ino, home.ino, b"mine")
        mine = await files.walk("/home/mine")
        assert (mine.uid, mine.gid, mine.size) == (5, 5, 54000)
        with pytest.raises(tree_copy.FsError):
            await one.begin(source, int(ROOT_INO), b"not-his")
        with pytest.raises(Refused):
            await one.begin(source, (await files.walk("/from/deep")).ino, b"into")

    run(scenario)


async def snapshot(world: World, files: Files, path: str) -> int:
    """Take a snapshot; give what it shows at a path."""
    await files.sync()
    batch = commands.Batch(world.clock.time_ns(), (commands.TakeSnapshot(epoch=1),))
    await world.groups[1].propose(commands.encode_batch(batch))
    world.snapshots = (Snapshot(epoch=1, name="then", scope=1, path="/", created_ms=0),)
    return (await files.walk("/.snapshots/then" + path)).ino


def restorer(files: Files, caller: Caller | None = None) -> TreeCopy:
    mark = b"1-%d" % files.client.session.id
    return TreeCopy(files, restore=True, remove=True, caller=caller, mark=mark, pace=no_pace)


@pytest.mark.slow
@pytest.mark.parametrize("unsaved", [2, 1000])
@pytest.mark.parametrize("steps", [1, 4, 8, 12])
def test_a_restore_that_is_killed_is_finished_from_its_last_cursor(
    steps: int, unsaved: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(whole_entries, "PAGE", 3)

    async def scenario(world: World) -> None:
        user, first, second = [await world.client(name) for name in "abc"]
        top = await grow(user)
        before, source = await picture(user, "/from"), await snapshot(world, user, "/from")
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
        assert await picture(user, "/from") == before

    run(scenario, seeds=1)


def test_a_restored_name_is_linked_to_its_unchanged_file_outside_the_tree() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        top = await grow(files)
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
        one = restorer(files, Caller(5, 5))
        await one.begin(source, int(ROOT_INO), b"home")
        while await one.step():
            pass
        found = [await files.walk(f"/home/{name}") for name in ("", "mine", "theirs")]
        assert [(stat.S_IMODE(a.mode), a.uid) for a in found] == [
            (0o555, 5),
            (0o6755, 5),
            (0o755, 5),
        ]

    run(scenario, seeds=1)


def test_a_restore_sets_flags_again_and_names_a_protected_file_in_its_way() -> None:
    paths = ("/from/f6", "/from/f3", "/from/deep")

    async def restore(files: Files, source: int) -> None:
        one = restorer(files)
        await one.begin(source, int(ROOT_INO), b"from")
        while await one.step():
            pass

    async def set_immutable(files: Files, *, on: bool) -> None:
        for path in paths:
            await files.retention.set_flags((await files.walk(path)).ino, immutable=on)

    async def scenario(world: World) -> None:
        world.map = tree_copy.msgspec.structs.replace(world.map, level=4)
        world.shared.level = 4
        files = await world.client("a")
        top = await grow(files)
        await set_immutable(files, on=True)
        before, source = await picture(files, "/from"), await snapshot(world, files, "/from")
        await set_immutable(files, on=False)
        await whole_entries.WholeEntries(files, None).remove(1, b"from", await files.getattr(top))
        for _ in range(2):  # the second finds them protected, and as they should be
            await restore(files, source)
            assert await picture(files, "/from") == before
            assert all(whole_entries.flagged(attr) for attr in [await files.walk(p) for p in paths])
        await set_immutable(files, on=False)
        await files.write_file("/from/f3", b"changed")
        await set_immutable(files, on=True)
        with pytest.raises(tree_copy.FsError, match=r"/from/(f3|third): .*chattr -i"):
            await restore(files, source)
        assert not [name for name in await picture(files, "/from") if PARTIAL.decode() in name]

    run(scenario, seeds=1)
