"""The parts of `make acceptance`, and its record of results."""

import re

import pytest

from tools import acceptance
from tools.shell import TOP

STEADY = """
import pytest

def test_runs():
    with open("runs", "a") as file:
        file.write("x")

def test_needs_more():
    pytest.skip("needs a tape drive")
"""
REPAIRED = """
import os

def test_repaired():
    assert os.path.exists("repaired")
"""


def test_every_module_is_in_exactly_one_part():
    parts = acceptance.targets(TOP)
    assert all(parts.values())
    paths = [TOP / path for paths in parts.values() for path in paths]
    for module in (TOP / "tests").rglob("test_*.py"):
        assert sum(module.is_relative_to(path) for path in paths) == 1, module


@pytest.mark.slow
def test_a_second_run_repeats_only_the_failures(tmp_path, monkeypatch):
    monkeypatch.delenv("CFS_TEST_RESULTS", raising=False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "tests/system").mkdir(parents=True)
    (tmp_path / "tests/system/test_a.py").write_text(STEADY)
    (tmp_path / "tests/system/test_z.py").write_text(REPAIRED)
    parts = {part: paths for part, paths in acceptance.targets(tmp_path).items() if paths}
    wanted, record = parts["system-1"] + parts["system-2"], tmp_path / "records/commit.json"

    def report(wanted):
        text = acceptance.summary(parts, acceptance.resume(tmp_path, record, wanted))
        return re.sub(r" in \d+ min", "", text).splitlines()

    assert report([]) == ["system-1: not run", "system-2: not run"]
    assert report(wanted) == [
        "system-1: passed; 1 passed, 0 failed, 1 skipped",
        "  gap: tests/system/test_a.py::test_needs_more: needs a tape drive",
        "system-2: failed; 0 passed, 1 failed, 0 skipped",
        "  failed: tests/system/test_z.py::test_repaired",
    ]
    (tmp_path / "repaired").touch()
    assert report(wanted)[2:] == ["system-2: passed; 1 passed, 0 failed, 0 skipped"]
    assert (tmp_path / "runs").read_text() == "x"
