"""The release gate and the rotation: their parts, and their records of results."""

import re
import subprocess
import sys

import pytest

from tools.acceptance import gate, parts, rotation, tree
from tools.acceptance.parts import BY_LEVEL, selection
from tools.acceptance.record import Attempt, Record
from tools.acceptance.recorder import SKIPS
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
SIZED = """
import os

import pytest

def note(name):
    with open("runs", "a") as file:
        print(name, os.environ["CFS_ALL_CASES"], os.environ["CFS_FULL_SIZE"] or "0", file=file)

@pytest.mark.acceptance
def test_rare():
    note("rare")

@pytest.mark.rotation
def test_huge():
    note("huge")
"""
INTERRUPTED = """
import os
import pathlib
import signal
import time

def test_first():
    pass

def test_second():
    if os.path.exists("repaired"):
        return
    for _ in range(6000):
        if "test_z" in pathlib.Path("tests/acceptance-record.jsonl").read_text():
            os.kill(os.getppid(), signal.SIGKILL)  # the controller of this worker
            os._exit(0)
        time.sleep(0.05)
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
        self.commit({A: STEADY, Z: REPAIRED, ".gitignore": ignored, SKIPS: skips})

    def commit(self, files):
        for path, text in files.items():
            (self.top / path).write_text(text)
        git("add", ".", repository=self.top)
        author = "-c", "user.name=A", "-c", "user.email=a@example.org"
        git(*author, "commit", "-qm", "Change", repository=self.top)

    def run(self, *arguments, tool=gate):
        """Return the summary's lines, followed by the error, if any."""
        error = []
        try:
            tool.main(arguments, self.top)
        except BuildError as refusal:
            error = [str(refusal)]
        summary = self._capsys.readouterr().out.rpartition("-record.jsonl")[2]
        lines = re.sub(r" in \d+ min(; oldest .*)?", "", summary).splitlines()[1:]
        return [line for line in lines if line != "all attempts:"] + error

    def rotate(self, minutes, *names):
        return self.run("--minutes", str(minutes), *names, tool=rotation)


@pytest.fixture
def checkout(tmp_path, monkeypatch, capsys):
    monkeypatch.delenv("CFS_TEST_RESULTS", raising=False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "xdist.plugin")
    monkeypatch.setenv("PYTEST_XDIST_AUTO_NUM_WORKERS", "1")
    return Checkout(tmp_path, capsys)


def test_every_module_is_in_exactly_one_part_of_the_rotation():
    found = parts.of_rotation(TOP)
    assert list(found) == list(parts.PARTS)
    paths = [TOP / path for part in found.values() for path in {selection(t)[0] for t in part}]
    for module in (TOP / "tests").rglob("test_*.py"):
        assert sum(module.is_relative_to(path) for path in paths) == 1, module


def test_the_gate_has_every_module_of_make_test_once():
    found = [TOP / module for part in parts.of_gate(TOP).values() for module in part]
    assert len(found) == len(set(found))
    assert {TOP / f"tests/guests/test_{name}.py" for name in parts.GATE_GUESTS} <= set(found)
    for module in set((TOP / "tests").rglob("test_*.py")) - set(found):
        assert re.search(r"(?m)^pytestmark = .*\.(acceptance|rotation)", module.read_text()), module


@pytest.mark.slow
def test_the_targets_of_the_feature_levels_select_every_test_once(monkeypatch):
    monkeypatch.delenv("CFS_TEST_RESULTS", raising=False)

    def collected(target):
        command = sys.executable, "-m", "pytest", "--collect-only", "-m", "", *selection(target)
        output = subprocess.check_output(command, cwd=TOP, text=True, timeout=300)
        return [line for line in output.splitlines() if line.startswith(f"{BY_LEVEL}::")]

    names = collected(BY_LEVEL)
    split = [target for target in parts.of_rotation(TOP)["upgrade"] if target.startswith(BY_LEVEL)]
    assert {re.sub(r"::\w+", "", name) for name in names} == set(split)
    assert set(collected(f"{BY_LEVEL}[8]")) == {name for name in names if name.endswith("[8]")}


def test_the_tree_is_everything_but_markdown_and_the_records(checkout):
    first = tree.clean_id(checkout.top)
    checkout.commit({"README.md": "text", tree.RECORD: "", tree.ROTATION_RECORD: ""})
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

    checkout.commit({"fix.py": ""})
    assert "2 of 2 modules have not passed" in checkout.run("--report")[-1]


@pytest.mark.slow
def test_a_skip_that_is_not_listed_fails(checkout):
    checkout.commit({SKIPS: f"{A}::*: needs a printer\n"})
    assert checkout.run("system-1")[:2] == [
        "system-1: failed; 1 passed, 1 failed, 0 skipped",
        f"  failed: {A}::test_needs_more: skipped (needs a tape drive), and not in {SKIPS}",
    ]


@pytest.mark.slow
def test_a_result_does_not_count_if_the_tree_changed_during_the_run(checkout):
    checkout.commit({A: "def test_edits(): open('stray.py', 'w').close()"})
    assert "the tree changed while" in checkout.run("system-1")[-1]
    (checkout.top / "stray.py").unlink()
    assert checkout.run("--report")[1] == f"  failed: {A}: the tree changed during the run"


@pytest.mark.acceptance
def test_an_interrupted_run_resumes_with_its_unfinished_modules(checkout):
    checkout.commit({Z: INTERRUPTED})
    assert checkout.run()[2:4] == [
        "system-2: failed; 0 passed, 1 failed, 0 skipped",
        f"  failed: {Z}: the run did not end",
    ]
    (checkout.top / "repaired").touch()
    assert checkout.run()[2] == "system-2: passed; 2 passed, 0 failed, 0 skipped"
    assert (checkout.top / "runs").read_text() == "x"


@pytest.mark.acceptance
@pytest.mark.parametrize(
    "text",
    [
        "",
        "import a_missing_module",
        "import pytest; pytest.importorskip('a_missing_module')",
        "import os\ndef test_crash(): os._exit(0)",
        "import pytest\n@pytest.mark.xfail\ndef test_known(): assert False",
        "def teardown_module(): assert False\ndef test_fine(): pass",
    ],
)
def test_a_module_fails_unless_all_of_it_has_passed(checkout, text):
    checkout.commit({Z: text})
    lines = checkout.run()
    assert lines[0] == "system-1: passed; 1 passed, 0 failed, 1 skipped"
    assert lines[-1].startswith(f"1 of 2 modules have not passed on this tree, such as {Z}")


@pytest.mark.slow
def test_only_the_rotation_runs_its_own_tests_and_full_sizes(checkout):
    checkout.commit({A: SIZED})
    checkout.run("system-1")
    assert (checkout.top / "runs").read_text() == "rare 1 0\n"
    assert checkout.rotate(60, "system-1")[0] == "system-1: passed; 2 passed, 0 failed, 0 skipped"
    assert (checkout.top / "runs").read_text() == "rare 1 0\nrare 1 1\nhuge 1 1\n"


def test_the_rotation_takes_failures_and_then_the_oldest_results_that_fit(checkout, monkeypatch):
    history = {
        "recent": ("2026-03-01", 60, ()),
        "old": ("2026-02-01", 60, ()),
        "long": ("2026-01-01", 3000, ()),
        "failed": ("2026-04-01", 60, ("a test",)),
        "newest": ("2026-05-01", 0, ()),
    }
    checkout.commit({f"tests/system/test_m_{name}.py": "" for name in history})
    record = Record(checkout.top, tree.ROTATION_RECORD)
    for name, (day, seconds, failed) in history.items():
        target = f"tests/system/test_m_{name}.py"
        record.append(Attempt(target=target, tree="", started=day, seconds=seconds, failed=failed))
    started = []
    monkeypatch.setattr(rotation.runner, "attempt", lambda _, run, *__, **___: started.append(run))
    monkeypatch.setattr(rotation, "monotonic", lambda: 900 * len(started))
    assert "1 of 6 modules failed at their last attempt" in checkout.rotate(60, "system-2")[-1]
    assert [run.targets[0].rpartition("_")[2] for run in started] == [
        "failed.py",
        "z.py",
        "old.py",
        "recent.py",
    ]


def test_concurrent_attempts_and_pauses_do_not_add_to_the_time(tmp_path):
    record = Record(tmp_path, tree.RECORD.name)
    for target, start, minutes in ("a", "10:00", 30), ("b", "10:05", 10), ("c", "12:00", 5):
        started = f"2026-01-01T{start}:00+00:00"
        record.append(Attempt(target=target, tree="t", started=started, seconds=60 * minutes))
    summary = record.summary({"one": ["a", "b"], "two": ["c"]}, "t")
    assert re.findall(r"in (\d+) min", summary) == ["30", "5", "35"]


def test_a_release_requires_the_record():
    command = ["make", "--dry-run", "--assume-old=setup", "--assume-old=release-tools", "release"]
    steps = subprocess.run(command, cwd=TOP, capture_output=True, text=True, check=True).stdout
    assert 0 < steps.find("-m tools.acceptance.gate --report\n") < steps.index("-m tools.release")
