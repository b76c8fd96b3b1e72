"""The parts of `make acceptance`, and its record of results."""

import re
import subprocess
import sys

import pytest

from tools.acceptance import runner, tree
from tools.acceptance.__main__ import main
from tools.acceptance.parts import BY_LEVEL, selection, targets
from tools.shell import TOP, BuildError, git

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
A, Z = "tests/system/test_a.py", "tests/system/test_z.py"


class Checkout:
    """A repository with two test modules, in the parts `system-1` and `system-2`."""

    def __init__(self, top, capsys):
        self.top, self._capsys = top, capsys
        (top / "tests/system").mkdir(parents=True)
        git("init", "-q", repository=top)
        ignored = "runs\nrepaired\n__pycache__\n.pytest_cache\n"
        skips = f"# Rare hardware.\n{A}::*: needs a tape drive\n"
        self.commit({A: STEADY, Z: REPAIRED, ".gitignore": ignored, runner.SKIPS: skips})

    def commit(self, files):
        for path, text in files.items():
            (self.top / path).write_text(text)
        git("add", ".", repository=self.top)
        author = "-c", "user.name=A", "-c", "user.email=a@example.org"
        git(*author, "commit", "-qm", "Change", repository=self.top)

    def run(self, *arguments):
        """Return the summary's lines, followed by the error, if any."""
        error = []
        try:
            main(arguments, self.top)
        except BuildError as refusal:
            error = [str(refusal)]
        summary = self._capsys.readouterr().out.rpartition(f"{tree.RECORD}, ")[2]
        return re.sub(r" in \d+ min", "", summary).splitlines()[1:] + error


@pytest.fixture
def checkout(tmp_path, monkeypatch, capsys):
    monkeypatch.delenv("CFS_TEST_RESULTS", raising=False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    return Checkout(tmp_path, capsys)


def test_every_module_is_in_exactly_one_part():
    parts = targets(TOP)
    assert all(parts.values())
    paths = [TOP / path for part in parts.values() for path in {selection(t)[0] for t in part}]
    for module in (TOP / "tests").rglob("test_*.py"):
        assert sum(module.is_relative_to(path) for path in paths) == 1, module


@pytest.mark.slow
def test_the_targets_of_the_feature_levels_select_every_test_once(monkeypatch):
    monkeypatch.delenv("CFS_TEST_RESULTS", raising=False)

    def collected(target):
        command = sys.executable, "-m", "pytest", "--collect-only", "-m", "", *selection(target)
        output = subprocess.check_output(command, cwd=TOP, text=True, timeout=300)
        return [line for line in output.splitlines() if line.startswith(f"{BY_LEVEL}::")]

    names = collected(BY_LEVEL)
    split = [target for target in targets(TOP)["upgrade"] if target.startswith(BY_LEVEL)]
    assert {re.sub(r"::\w+", "", name) for name in names} == set(split)
    assert set(collected(f"{BY_LEVEL}[8]")) == {name for name in names if name.endswith("[8]")}


def test_the_tree_is_everything_but_markdown_and_the_record(checkout):
    first = tree.clean_id(checkout.top)
    checkout.commit({"README.md": "text", tree.RECORD: ""})
    (checkout.top / "draft.md").touch()
    assert tree.clean_id(checkout.top) == first
    for path in "new.py", A:
        (checkout.top / path).write_text("")
        with pytest.raises(BuildError, match=f"{path} has changes"):
            tree.clean_id(checkout.top)
        checkout.commit({})
        assert tree.clean_id(checkout.top) != first


@pytest.mark.slow
def test_a_second_run_repeats_only_the_failures_and_still_shows_them(checkout):
    assert checkout.run("--report") == [
        "system-1: not run",
        "system-2: not run",
        f"2 of 2 modules have not passed on this tree, such as {A}; run 'make acceptance'",
    ]
    assert checkout.run()[:-1] == [
        "system-1: passed; 1 passed, 0 failed, 1 skipped",
        f"  gap: {A}::test_needs_more: needs a tape drive",
        "system-2: failed; 0 passed, 1 failed, 0 skipped",
        f"  failed: {Z}::test_repaired",
    ]
    (checkout.top / "repaired").touch()
    checkout.commit({"README.md": "corrected"})
    passed = [
        "system-2: passed; 1 passed, 0 failed, 0 skipped",
        f"  failed earlier: {Z}::test_repaired",
    ]
    assert checkout.run()[2:] == checkout.run("--report")[2:] == passed
    assert (checkout.top / "runs").read_text() == "x"

    before = tree.clean_id(checkout.top)
    checkout.commit({"fix.py": ""})
    assert "2 of 2 modules have not passed" in checkout.run("--report")[-1]
    assert checkout.run("--carry-over", "only a tool changed", "system-2") == [
        "system-1: not run",
        passed[0],
        f"  ran on tree {before}: only a tool changed",
    ]


@pytest.mark.slow
def test_a_skip_that_is_not_listed_fails_and_cannot_be_carried_over(checkout):
    checkout.commit({runner.SKIPS: f"{A}::*: needs a printer\n"})
    assert checkout.run("system-1")[:2] == [
        "system-1: failed; 1 passed, 1 failed, 0 skipped",
        f"  failed: {A}::test_needs_more: skipped (needs a tape drive), and not in {runner.SKIPS}",
    ]
    checkout.commit({"fix.py": ""})
    assert checkout.run("--carry-over", "unrelated") == [
        f"{A} did not pass at its last attempt; run it"
    ]


@pytest.mark.slow
def test_a_result_does_not_count_if_the_tree_changed_during_the_run(checkout):
    checkout.commit({A: "def test_edits(): open('stray.py', 'w').close()"})
    assert "the tree changed while" in checkout.run("system-1")[-1]
    (checkout.top / "stray.py").unlink()
    assert checkout.run("--report")[1] == f"  failed: {A}: the tree changed during the run"


def test_an_interrupted_attempt_is_kept(checkout, monkeypatch):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    monkeypatch.setattr(subprocess, "call", interrupt)
    with pytest.raises(KeyboardInterrupt):
        checkout.run()
    assert checkout.run("--report")[1] == f"  failed: {A}: the run did not end"


def test_a_release_requires_the_record():
    command = ["make", "--dry-run", "--assume-old=setup", "--assume-old=release-tools", "release"]
    steps = subprocess.run(command, cwd=TOP, capture_output=True, text=True, check=True).stdout
    assert 0 < steps.find("-m tools.acceptance --report\n") < steps.index("-m tools.release")
