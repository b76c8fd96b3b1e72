"""The release gate and the rotation: their parts, and their records of results."""

import re
import subprocess
import sys

import pytest

from tools.acceptance import gate, parts, rotation, runner, tree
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
FINE = "def test_fine(): pass"
WITH_CLUSTER = """
import os
import pathlib
import signal
import time

import pytest

def end_the_time():
    pathlib.Path("runs").write_text("up")
    while not os.path.exists("repaired"):
        time.sleep(0.01)

@pytest.fixture(scope="module", autouse=True)
def cluster():
    yield
    time.sleep(0.3)
    pathlib.Path("runs").write_text("down")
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
        settings = "[pytest]\naddopts = --disable-plugin-autoload -p xdist.plugin\n"
        self.commit(
            {A: STEADY, Z: REPAIRED, ".gitignore": ignored, SKIPS: skips, "pytest.ini": settings}
        )

    def remember(self, target, day, **fields):
        attempt = Attempt(target=target, tree="", started=f"{day}T00:00:00+00:00", **fields)
        Record(self.top, tree.ROTATION_RECORD).append(attempt)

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
    monkeypatch.setenv("PYTEST_XDIST_AUTO_NUM_WORKERS", "1")
    return Checkout(tmp_path, capsys)


@pytest.fixture
def event_clock(checkout, monkeypatch):
    """End the rotation's time when a test calls `end_the_time`, whatever the machine's speed."""
    ends, runs = runner._ends, checkout.top / "runs"
    monkeypatch.setattr(runner, "STOP_ROUND_S", 0.1)
    monkeypatch.setattr(runner, "STOP_ROUNDS", 3000)

    def ends_before_event(process, limit_s):
        if limit_s == runner.STOP_ROUND_S:
            (checkout.top / "repaired").touch()
            return ends(process, limit_s)
        assert 3000 < limit_s <= 3600
        for _ in range(6000):
            if runs.exists() or ends(process, 0.05):
                break
        return not runs.exists()

    monkeypatch.setattr(runner, "_ends", ends_before_event)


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


def test_the_tree_is_everything_but_the_records(checkout):
    first = tree.clean_id(checkout.top)
    checkout.commit({tree.RECORD: "", tree.ROTATION_RECORD: ""})
    assert tree.clean_id(checkout.top) == first
    for path in "README.md", "new.py", A:
        (checkout.top / path).write_text("")
        with pytest.raises(BuildError, match=f"{path} has changes"):
            tree.clean_id(checkout.top)
        checkout.commit({})
        assert tree.clean_id(checkout.top) != first
        first = tree.clean_id(checkout.top)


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
    checkout.commit({})  # the record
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("conftest", "code"),
    [
        ("import a_missing_module", 4),
        ("import os; os._exit(0)", 0),
        ("def pytest_sessionfinish(): raise RuntimeError", 1),
    ],
)
def test_an_abnormal_end_of_pytest_fails_despite_an_earlier_pass(checkout, conftest, code):
    checkout.remember(A, "2999-01-01", passed=1)  # on a machine with a wrong clock
    checkout.commit({A: FINE, "tests/conftest.py": conftest})
    lines = checkout.rotate(60, "system-1")
    assert lines[1] == f"  failed: {A}: pytest ended abnormally, with exit code {code}"
    assert "1 of 1 modules failed" in lines[-1]


@pytest.mark.slow
def test_the_gate_fails_if_pytest_crashes_after_the_last_test(checkout):
    checkout.commit({"conftest.py": "def pytest_unconfigure(): raise RuntimeError"})
    checkout.run("system-1")
    assert "1 of 1 modules have not passed" in checkout.run("--report", "system-1")[-1]


@pytest.mark.slow
def test_variables_that_could_weaken_the_tests_are_cleared(checkout, monkeypatch):
    weakening = "PYTHONOPTIMIZE", "PYTEST_ADDOPTS", "CFS_INDEX_SEEDS", "CFS_A_FUTURE_SIZE"
    for name in *weakening, "CFS_CTHON04":
        monkeypatch.setenv(name, "1")
    checkout.commit({A: "import os\ndef test_a(): open('runs', 'w').write(' '.join(os.environ))"})
    checkout.rotate(60, "system-1")
    names = set((checkout.top / "runs").read_text().split())
    assert "CFS_CTHON04" in names
    assert names.isdisjoint(weakening)


def test_a_module_that_is_longer_than_the_run_is_overdue_in_its_turn(checkout, monkeypatch):
    def passes(_top, run, *_, **__):
        day = f"2026-03-{len(started) + 1:02}"
        started.extend(run.targets)
        checkout.remember(started[-1], day, seconds=8739 if run.targets == [A] else 60, passed=1)

    started = []
    monkeypatch.setattr(runner, "attempt", passes)
    checkout.remember(Z, "2026-01-01", seconds=60, passed=1)
    checkout.remember(A, "2026-02-01", seconds=8739, passed=1)
    with monkeypatch.context() as patch:  # the time ends before its turn
        patch.setattr(rotation, "_rotate", lambda *_: None)
        assert len(checkout.rotate(120)) == 2
    *summary, error = checkout.rotate(120)
    assert summary[:2] == ["system-1: incomplete; 1 passed, 0 failed, 0 skipped", f"  overdue: {A}"]
    assert started == [Z]
    assert len(checkout.rotate(0)) == 2
    assert len(checkout.rotate(error.rpartition("MINUTES=")[2])) == 2
    assert started == [Z, A, Z]


@pytest.mark.parametrize(
    "fields", [{"seconds": 3590, "stopped": True}, {"seconds": 9000, "failed": ("a test",)}]
)
def test_a_long_attempt_without_a_pass_does_not_use_up_the_next_run(checkout, monkeypatch, fields):
    checkout.remember(A, "2026-01-01", **fields)
    started = []
    monkeypatch.setattr(runner, "attempt", lambda _, run, *__, **___: started.extend(run.targets))
    assert f"are overdue and too long for this run, such as {A}" in checkout.rotate(60)[-1]
    assert started == [Z]


@pytest.mark.slow
@pytest.mark.usefixtures("event_clock")
@pytest.mark.parametrize(
    "test",
    [
        "def test_hangs(): end_the_time(); time.sleep(600)",
        "def setup_function(): end_the_time(); time.sleep(600)\ndef test_a(): pass",
        "def teardown_function(): end_the_time()\ndef test_a(): pass\ndef test_b(): assert 0",
        "def test_wraps():\n try: end_the_time(); time.sleep(600)\n finally: raise OSError",
        "def test_waits():\n try: end_the_time(); time.sleep(600)\n finally: time.sleep(600)",
    ],
)
def test_the_end_of_the_time_stops_a_module_with_its_teardown_and_is_no_failure(checkout, test):
    checkout.commit({A: WITH_CLUSTER + test})
    assert checkout.rotate(60, "system-1") == [
        "system-1: incomplete",
        f"  out of time: {A}",
        "system-2: not run",
    ]
    assert (checkout.top / "runs").read_text() == "down"


@pytest.mark.slow
@pytest.mark.usefixtures("event_clock")
def test_the_end_of_the_time_hides_no_failure(checkout):
    tests = "def test_a(): assert False\ndef test_b(): end_the_time(); time.sleep(600)"
    checkout.commit({A: WITH_CLUSTER + tests})
    checkout.rotate(60, "system-1")
    checkout.remember(A, "2999-01-01", stopped=True)
    lines = checkout.rotate(0)
    assert lines[1] == f"  failed: {A}::test_a"
    assert "1 of 2 modules failed" in lines[-1]


@pytest.mark.slow
@pytest.mark.usefixtures("event_clock")
def test_a_teardown_that_hangs_is_killed_and_reported(checkout, monkeypatch):
    monkeypatch.setattr(runner, "STOP_ROUNDS", 2)
    tests = "def teardown_function(): end_the_time(); time.sleep(600)\ndef test_a(): pass"
    checkout.commit({A: WITH_CLUSTER + tests})
    assert "pytest did not stop and was killed" in checkout.rotate(60, "system-1")[-1]


@pytest.mark.acceptance
@pytest.mark.parametrize(
    ("tool", "options", "teardown_s"),
    [("rotation", ["--minutes", "60"], 1), ("gate", [], 7)],  # xdist waits for 5 s
)
def test_ctrl_c_lets_the_teardown_finish(checkout, tool, options, teardown_s):
    module = WITH_CLUSTER.replace("sleep(0.3)", f"sleep({teardown_s})")
    checkout.commit({A: module + "def test_a(): os.killpg(0, signal.SIGINT); time.sleep(600)"})
    program = (
        "import pathlib, signal; signal.signal(signal.SIGINT, signal.default_int_handler);"
        f"from tools.acceptance import {tool};"
        f"{tool}.main({[*options, 'system-1']}, pathlib.Path('{checkout.top}'))"
    )
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=TOP,
        start_new_session=True,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert "the run was interrupted" in done.stderr
    assert (checkout.top / "runs").read_text() == "down"


def test_a_record_that_is_cut_anywhere_can_be_continued(tmp_path):
    path = tmp_path / tree.RECORD.name
    first, second, third = (Attempt(target="é", tree="t", started=f"2026-01-0{n}") for n in "123")
    for attempt in first, second:
        Record(tmp_path, path.name).append(attempt)
    whole = path.read_bytes()
    for size in range(len(whole) + 1):
        path.write_bytes(whole[:size])
        Record(tmp_path, path.name).append(third)
        kept = [first, second][: whole[:size].count(b"}")]
        assert Record(tmp_path, path.name).attempts("é") == [*kept, third]
    path.write_bytes(whole[1:])
    with pytest.raises(BuildError, match=":1 is damaged"):
        Record(tmp_path, path.name)


def test_an_older_pass_in_a_later_line_hides_no_failure(checkout):
    checkout.remember(A, "2026-01-03", failed=("a test",))
    checkout.remember(A, "2026-01-01", passed=1)
    assert "1 of 2 modules failed" in checkout.rotate(0)[-1]


def test_a_failure_is_explained_before_the_run_ends(tmp_path, capfd, monkeypatch):
    monkeypatch.setenv("PYTEST_XDIST_AUTO_NUM_WORKERS", "1")
    with pytest.raises(BuildError, match="have not passed"):
        gate.main((), Checkout(tmp_path, capfd).top)
    during = capfd.readouterr().out.partition("= FAILURES =")[0]
    assert 'assert os.path.exists("repaired")' in during.partition("test_repaired failed:")[2]


def test_printing_the_results_of_the_rotation_installs_nothing():
    def steps(*words):
        command = ["make", "--dry-run", "--no-print-directory", "rotation", "PARTS=", *words]
        return subprocess.check_output(command, cwd=TOP, text=True).strip().splitlines()

    assert steps("--always-make", "MINUTES=0") == [
        ".venv/bin/python -m tools.acceptance.rotation --minutes 0"
    ]
    installing = steps("--assume-old=acceptance-tools", "--assume-old=keycloak", "MINUTES=10")
    assert installing[:-1] == [
        "sh tests/kubernetes/install.sh",
        "sh tests/kubernetes/install.sh api",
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
