"""An aborted tree copy leaves only what users have written, and what was there before."""

import pytest

from cfs.core.ids import ROOT_INO
from cfs.fs.client.tree_copy import TreeCopy
from cfs.fs.client.tree_undo import TreeUndo
from tests.unit.fs.client.test_tree_copy import create_tree, describe_tree, no_pace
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
