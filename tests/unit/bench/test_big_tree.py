"""The large import resumes from its file of results, and its check notices wrong files."""

import os

import pytest

from bench import big_tree_files
from bench.big_tree import Results, require_space
from bench.big_tree_files import NAMES, Tree
from bench.big_tree_steps import with_prerequisites

SHAPE = {"files": 20_000}


@pytest.fixture
def tree(tmp_path, monkeypatch):
    """A tree of one directory, which exists in `tmp_path` without its files."""
    monkeypatch.setattr(big_tree_files, "RUNS", ["run00"])
    monkeypatch.setattr(big_tree_files, "CHECKED_DIRECTORIES", 1)
    monkeypatch.setattr(big_tree_files, "_owner", lambda _run: os.geteuid())
    monkeypatch.setattr(os, "seteuid", lambda _uid: None)
    (tmp_path / "project000" / "run00").mkdir(parents=True)
    return Tree(10_000, with_data=10)


def test_a_run_resumes_after_its_last_whole_result(tmp_path):
    path = tmp_path / "results.jsonl"
    results = Results(path, SHAPE)
    results.add("import", {"work": 10_000})
    results.add("fsck", {"error": "failed"})
    with pytest.raises(SystemExit, match="another run"):
        Results(path, SHAPE)
    results.close()
    path.write_text(path.read_text() + '{"step": "imp')
    results = Results(path, SHAPE)
    results.close()
    assert (results.imported(), results.of("fsck")) == (10_000, [])
    with pytest.raises(SystemExit, match="another directory"):
        Results(path, {"files": 30_000})


def test_a_small_disk_is_refused(tmp_path):
    with pytest.raises(SystemExit, match="another disk"):
        require_space(tmp_path, Tree(10**15, with_data=10), 10**15)


def test_the_check_passes_only_once_an_interrupted_import_is_repeated(tree, tmp_path):
    run = tmp_path / "project000" / "run00"
    for damage in (lambda: None, (run / NAMES[50]).unlink, lambda: os.truncate(run / NAMES[3], 0)):
        damage()
        with pytest.raises(ValueError, match="differs"):
            tree.check([tmp_path])
        tree._fill(run, 0, 0)
        assert tree.check([tmp_path]) == len(NAMES)


def test_the_survey_notices_changed_contents_and_attributes(tree, tmp_path):
    run = tmp_path / "project000" / "run00"
    tree._fill(run, 0, 0)
    digests = tree.survey(tmp_path, tree.projects)
    assert tree.survey(tmp_path, tree.projects) == digests
    os.utime(run / NAMES[50], (1, 1))
    assert tree.survey(tmp_path, tree.projects) != digests
    for name in (NAMES[50], NAMES[3]):
        (run / name).write_bytes(b"other")
        with pytest.raises(ValueError, match=f"{name} differs"):
            tree.survey(tmp_path, tree.projects)


def test_a_step_runs_after_those_that_it_needs():
    assert with_prerequisites(["restored", "fsck"]) == [
        "fsck",
        "backup",
        "survey",
        "restore",
        "restored",
    ]
