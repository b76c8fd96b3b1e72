"""The large import resumes from its file of results, and its check notices wrong files."""

import os

import pytest

from bench import big_tree_files
from bench.big_tree import Results, require_space
from bench.big_tree_files import NAMES, Tree

SHAPE = {"files": 20_000}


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


def test_the_check_passes_only_once_an_interrupted_import_is_repeated(tmp_path, monkeypatch):
    monkeypatch.setattr(big_tree_files, "RUNS", ["run00"])
    monkeypatch.setattr(big_tree_files, "CHECKED_DIRECTORIES", 1)
    monkeypatch.setattr(big_tree_files, "_owner", lambda _run: os.geteuid())
    monkeypatch.setattr(os, "seteuid", lambda _uid: None)
    tree, run = Tree(10_000, with_data=10), tmp_path / "project000" / "run00"
    run.mkdir(parents=True)
    for damage in (lambda: None, (run / NAMES[50]).unlink, lambda: os.truncate(run / NAMES[3], 0)):
        damage()
        with pytest.raises(ValueError, match="differs"):
            tree.check([tmp_path])
        tree._fill(run, 0, 0)
        assert tree.check([tmp_path]) == len(NAMES)
