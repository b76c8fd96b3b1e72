"""The check that keeps tests at the newest feature level."""

import re
from pathlib import Path

import pytest

from cfs.core import levels
from cfs.core.kv import MemoryStore
from cfs.core.raft.message import Config
from cfs.core.root import events
from cfs.fs.meta.state.state import State
from cfs.fs.root import bootstrap
from cfs.fs.root.cluster import event_texts
from tests import old_levels
from tests.unit.core.root.test_root_machine import CREATE
from tests.unit.fs.client.world import run

TESTS = Path(__file__).parents[1]


def verdict(item, body):
    """Run a function as the body of a test, and return the check's complaint, if any."""
    check = old_levels.pytest_runtest_call(item)
    next(check)
    body()
    try:
        next(check, None)
    except pytest.fail.Exception as failure:
        return str(failure)
    finally:
        old_levels.RECORD.clear()
    return ""


def note_event(*reached):
    """Return a function that asks for a feature of level 6 at each of some levels."""
    return lambda: [events.command_for(event_texts.LEADER("m1"), level) for level in reached]


async def write_file(world):
    await (await world.client("a")).write_file("/f", b"data", sync=True)


@pytest.mark.parametrize("old", [1, int(levels.SPLITS), levels.SPLITS])
def test_a_test_fails_if_it_lacks_a_feature_that_the_product_asks_for(request, old):
    complaint = verdict(request.node, note_event(old))
    assert re.match(rf"the test ran at feature level {old}, but cfs.core.root.events:", complaint)


def test_a_world_that_has_fallen_behind_is_noticed(request):
    assert verdict(request.node, lambda: run(write_file, seeds=1, level=levels.WRITE_GRACE - 1))
    assert not verdict(request.node, lambda: run(write_file, seeds=1))


def test_a_fixture_that_has_fallen_behind_is_noticed(request):
    note_event(1)()
    assert verdict(request.node, note_event())
    note_event(1)()
    assert not verdict(request.node, note_event(levels.newest()))


def test_a_fixture_at_the_newest_level_is_no_excuse(request):
    note_event(levels.newest())()
    assert verdict(request.node, note_event(1))


@pytest.mark.parametrize("level", ["debug"])
def test_another_kind_of_level_is_no_excuse(request, level):
    assert verdict(request.node, note_event(1))


def test_a_feature_with_a_constant_of_its_own_is_noticed(request):
    async def scenario(world):
        files = await world.client("a")
        old_levels.RECORD.clear()
        assert not files.annexes.available

    assert "from level 4" in verdict(request.node, lambda: run(scenario, seeds=1, level=3))


def test_an_upgrade_to_the_newest_level_passes(request):
    assert not verdict(request.node, note_event(1, levels.newest()))


def test_comparisons_before_a_cluster_has_its_level_pass(request):
    assert not verdict(request.node, lambda: levels.needed(CREATE) < levels.SPLITS)
    assert not verdict(request.node, lambda: bootstrap.map_after(CREATE))
    assert not verdict(request.node, lambda: State(MemoryStore()).create(1, Config()))


@pytest.mark.old_level
def test_a_test_with_the_mark_passes(request):
    assert not verdict(request.node, note_event(1))


@pytest.mark.parametrize("level", [1])
def test_a_test_with_the_parameter_passes(request, level):
    assert not verdict(request.node, note_event(level))


def test_real_clusters_have_an_old_level_only_in_modules_that_say_so():
    """Their processes record nothing, but `cfs` creates them at the newest level by default."""
    folders = ("system", "guests", "kubernetes", "chaos", "soak")
    texts = {path: path.read_text() for name in folders for path in (TESTS / name).rglob("*.py")}
    naming = [path for path, text in texts.items() if re.search(r"--level\b", text)]
    assert naming
    assert [path for path in naming if "mark.old_level" not in texts[path]] == []
