"""Fails a test that runs the product below the newest feature level without saying so.

The product asks for a feature by comparing a level with a constant of `cfs.core.levels`. In the
tests' process these constants record the comparisons, so the check covers every harness and fake.
A test fails if the product has asked for a feature of a level that the test never reached.

A test of an upgrade or of an old level has the mark `old_level`, or a parameter named `level`.
"""

from __future__ import annotations

import enum
import sys
import traceback
from collections.abc import Generator
from types import FrameType

import pytest

import cfs.core.api.methods  # noqa: F401 - imports the modules that have constants of their own
from cfs.core import api, levels
from cfs.core.root import commands, events
from cfs.fs.meta.state.state import State
from cfs.fs.root.bootstrap import map_after


class Record:
    """The highest level, and the newest feature, in the product's comparisons during a test."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self.level = self.feature = 0
        self.place = ""

    def note(self, level: object, feature: object) -> None:
        if not isinstance(level, int) or not isinstance(feature, Feature):
            return
        reached, wanted = int(level), int(feature)
        if reached <= self.level and wanted <= self.feature:
            return
        caller = sys._getframe(2)
        if _is_level_check(caller):
            self.level = max(self.level, reached)
            if wanted > self.feature:
                self.feature = wanted
                self.place = f"{caller.f_globals['__name__']}:{caller.f_lineno}"

    def complaint(self) -> str:
        if self.level >= self.feature:
            return ""
        return (
            f"the test ran at feature level {self.level}, but {self.place} behaves differently "
            f"from level {self.feature}: run it at levels.newest(), or mark it old_level if it "
            "tests an upgrade or an old level"
        )


RECORD = Record()


class Feature(enum.IntEnum):
    """The level of a feature. It is an enum because msgspec encodes no other subclass of int.

    The product writes `level >= FEATURE` or `level < FEATURE`. Python calls the reflected method of
    the feature, unless the level is one of these constants too.
    """

    __repr__ = int.__repr__
    __hash__ = int.__hash__

    def __le__(self, level: int) -> bool:
        RECORD.note(level, self)
        return int.__le__(self, level)

    def __gt__(self, level: int) -> bool:
        RECORD.note(level, self)
        return int.__gt__(self, level)

    def __ge__(self, feature: int) -> bool:
        RECORD.note(self, feature)
        return int.__ge__(self, feature)

    def __lt__(self, feature: int) -> bool:
        RECORD.note(self, feature)
        return int.__lt__(self, feature)


def install() -> None:
    """Replace the constants, also in the modules that have imported them by name."""
    modules = [module for name, module in sys.modules.items() if name.startswith("cfs.")]
    names = {name for name in vars(levels) if name.isupper() and name != "OLDEST"}
    for module in modules:
        if module.__name__.startswith(api.__name__):
            names.update(name for name in vars(module) if name.endswith("_LEVEL"))
    known = {name: getattr(levels, name, None) for name in names}
    feature = Feature("Feature", {f"LEVEL_{level}": level for level in levels.TABLE})
    for module in modules:
        for name in names & vars(module).keys():
            value = getattr(module, name)
            if type(value) is int and known[name] in (value, None):
                setattr(module, name, feature(value))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    if not RECORD.complaint():  # otherwise the test must raise the level of its fixtures
        RECORD.clear()
    yield
    if not _names_its_level(item) and (complaint := RECORD.complaint()):
        pytest.fail(complaint, pytrace=False)


def _names_its_level(item: pytest.Item) -> bool:
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    is_parameter = "level" in parameters and not isinstance(parameters["level"], str)
    return is_parameter or item.get_closest_marker("old_level") is not None


def _is_level_check(frame: FrameType) -> bool:
    """Return whether the product compares the level of a cluster in this frame."""
    module = frame.f_globals.get("__name__", "")
    if module == levels.__name__ and frame.f_code is not levels.require.__code__:
        return False
    if module == "cfs.cli.formats":  # it lists the levels of formats
        return False
    callers = (caller for caller, _ in traceback.walk_stack(frame))
    return module.startswith("cfs.") and not any(map(_is_creation, callers))


def _is_creation(frame: FrameType) -> bool:
    """Return whether a frame creates a cluster or a Raft group, which gets its level afterwards."""
    if frame.f_code is events.follow.__code__:
        return isinstance(frame.f_locals["command"], commands.CreateCluster)
    return frame.f_code in (map_after.__code__, State.create.__code__)
