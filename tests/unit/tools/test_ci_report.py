"""The CI report of a make target lists its suites, flaky tests, cache hits and artifacts."""

import dataclasses
import sys
from pathlib import Path

from tools.ci import report, runs
from tools.shell import TOP

TESTS = """
import pathlib, pytest

@pytest.mark.parametrize("name", ["<b>"])
def test_flaky(name):
    first = not pathlib.Path("ran").exists()
    pathlib.Path("ran").touch()
    assert not first

def test_broken():
    assert False
"""


def test_a_flaky_test_is_reported_and_still_fails_the_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)
    for name, value in {
        "CACHE_HIT": "true",
        "PYTHONPATH": str(TOP),
        "PYTEST_PLUGINS": "tools.ci.results",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }.items():
        monkeypatch.setenv(name, value)
    for directory in ("tests/unit", "dist"):
        Path(directory).mkdir(parents=True)
    Path(".venv").symlink_to(sys.prefix)
    Path("dist/stale").touch()
    Path("tests/unit/test_a.py").write_text(TESTS)
    Path("Makefile").write_text("test:\n\techo abc >dist/new\n\t.venv/bin/pytest tests\n")

    run = runs.measure("test")
    assert (run.exit_code, len(run.failed)) == (2, 2)
    assert run.flaky == ["tests/unit/test_a.py::test_flaky[<b>]"]
    assert list(run.suites_s) == ["tests/unit"]
    assert run.artifact_bytes == {"new": 4}

    runs.append(Path("history.json"), dataclasses.replace(run, cache_hit=False))
    history = runs.append(Path("history.json"), run)
    assert "cache hits: 1 of 2, 50%" in report.summary(history)
    assert "test_flaky[&lt;b&gt;]" in report.page(history)
