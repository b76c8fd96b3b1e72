"""An aborted tree copy leaves only what users have written, and what was there before."""

import pytest

from cfs.core.api.snapshots import Snapshot
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands
from cfs.fs.client.put_back import PutBack
from cfs.fs.client.tree_copy import TreeCopy
from cfs.fs.client.tree_undo import TreeUndo
from tests.unit.fs.client.test_tree_copy import create_tree, describe_tree, no_pace, snapshot
from tests.unit.fs.client.world import run


async def begin(files, source, steps):
    """Copy part of a tree to /to as job 7, and return its abort."""
    since_ns = (await files.make_directories("/clock")).btime_ns
    copy = TreeCopy(files, restore=False, remove=False, caller=None, mark=b"7-1", pace=no_pace)
    await copy.begin(source, ROOT_INO, b"to")
    for _ in range(steps):
        assert await copy.step()
    await files.sync()
    return TreeUndo(files, caller=None, number=7, born_ns=range(since_ns, 1 << 63), pace=no_pace)


@pytest.mark.parametrize("steps", [0, 1, 9])
def test_a_new_tree_is_removed(steps):
    async def scenario(world):
        files = await world.client("a")
        source = await create_tree(files)
        before = await describe_tree(files, "/from")
        undo = await begin(files, source, steps)
        await undo.run(source, ROOT_INO, b"to")
        assert {entry.name for entry in await files.list_directory("/")} == {b"from", b"clock"}
        assert (undo.kept, await describe_tree(files, "/from")) == (0, before)

    run(scenario, seeds=1)


def test_changed_files_and_existing_directories_stay():
    async def scenario(world):
        files = await world.client("a")
        source = await create_tree(files)
        await files.make_directories("/to/empty")
        await files.sync()
        undo = await begin(files, source, 11)
        await files.write_file("/to/deep/f1", b"edited")
        await files.write_file("/to/deep/own", b"new")
        await files.write_file("/to/.cfs-taking-over-70-1", b"of another job")
        await undo.run(source, ROOT_INO, b"to")
        top = {"/f0", "/f3", "/f6", "/f9", "/link", "/third", "/empty", "/.cfs-taking-over-70-1"}
        assert set(await describe_tree(files, "/to")) == {
            "",
            "/deep",
            "/deep/f1",
            "/deep/own",
            *top,
        }

    run(scenario, seeds=1)


async def change_tree(world, files, top):
    """Change /from in every way that a restore undoes, and return it in a second snapshot."""
    await files.write_file("/from/f0", b"changed")
    await files.write_file("/from/f3", b"changed under three names")
    await files.write_file("/from/deep/added", b"added")
    await files.unlink(top, b"f6")
    await files.unlink(top, b"f9")
    await files.make_directories("/from/f9")
    await files.write_file("/from/f9/inside", b"a directory replaced a file")
    await files.rmdir(top, b"empty")
    await files.write_file("/from/empty", b"a file replaced a directory")
    deep = (await files.walk("/from/deep")).ino
    await files.rename(deep, b"er", top, b"moved")
    await files.setattr(deep, mode=0o750)
    await files.sync()
    batch = commands.Batch(world.clock.time_ns(), (commands.TakeSnapshot(epoch=2),))
    await world.groups[1].propose(commands.encode_batch(batch))
    world.snapshots += (Snapshot(epoch=2, name="undo", scope=1, path="/", created_ms=0),)


async def abort_restore(world, steps, *, remove, meanwhile=None):
    """Restore /from in part and abort that; return the tree before and after."""
    user = await world.client("a")
    top = await create_tree(user)
    source = await snapshot(world, user, "/from")
    await change_tree(world, user, top)
    files = await world.client("job")
    before, undo = await describe_tree(files, "/from"), await files.walk("/.snapshots/undo/from")
    born_ns = range((await files.make_directories("/clock")).btime_ns, 1 << 63)
    options = {"restore": True, "caller": None, "pace": no_pace}
    copy = TreeCopy(files, remove=remove, mark=b"7-1", **options)
    await copy.begin(source, ROOT_INO, b"from")
    for _ in range(steps):
        await copy.step()
    if meanwhile is not None:
        await meanwhile(user)
    await TreeUndo(files, caller=None, number=7, born_ns=born_ns, pace=no_pace).run(
        source, ROOT_INO, b"from", undo
    )
    wanted = await files.getattr(source)
    guard = PutBack(files, caller=None, source=wanted, parent=ROOT_INO, remove=remove)
    copy = TreeCopy(files, remove=False, mark=b"8-1", guard=guard, **options)
    await copy.begin(undo.ino, ROOT_INO, b"from")
    while await copy.step():
        pass
    return before, await describe_tree(files, "/from")


@pytest.mark.parametrize(("steps", "remove"), [(1, True), (2, False), (9, True), (99, True)])
def test_an_aborted_restore_leaves_the_tree_as_it_was(steps, remove):
    async def scenario(world):
        before, after = await abort_restore(world, steps, remove=remove)
        assert after == before

    run(scenario, seeds=1)


def test_an_aborted_restore_keeps_what_users_have_written_since():
    async def write(user):
        await user.write_file("/from/f0", b"newer")
        await user.write_file("/from/deep/er/own", b"new")

    async def scenario(world):
        before, after = await abort_restore(world, 99, remove=True, meanwhile=write)
        assert (after["/f0"][5], after["/deep/er/own"][5]) == (b"newer", b"new")
        assert after.keys() - before.keys() == {"/deep/er", "/deep/er/own"}
        assert after["/deep/added"] == before["/deep/added"]

    run(scenario, seeds=1)
