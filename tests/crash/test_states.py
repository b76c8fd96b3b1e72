"""Crash consistency: all one-operation sequences and a sample of two-operation ones.

In the former, every persistence point gets one crash kind, chosen by `seed`. The latter always use
the same cases and points. `make crash` runs every kind at every point for both lengths. Writes
through mmap are tested in `tests/system/test_mapped.py`.
"""

import os
import subprocess
import sys

import pytest

from tests.crash.model import Refused
from tests.crash.table import Case, Op, fixed, sequences
from tests.unit.seeds import commit_seed

SEED = int(os.environ.get("CFS_CRASH_SEED", "7"))


def seed():
    """Return the configured random seed, or one derived from the git commit hash if it is 0."""
    return SEED or commit_seed()


def crash(*arguments, finds=False):
    """Run the crash tester and return its output; `finds` expects it to find a failure."""
    command = [sys.executable, "-m", "tests.crash", "--seed", str(seed()), *arguments]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=1800, env=environment, check=False
    )
    assert done.returncode == int(finds), done.stdout[-8000:] + done.stderr[-4000:]
    return done.stdout


def test_a_sample_of_the_sequences_of_one_operation():
    print(crash("--length", "1", "--cases", "0.1", "--share", "0.25", "--one-kind"))


@pytest.mark.acceptance
def test_all_sequences_of_one_operation():
    print(crash("--length", "1", "--one-kind"))


@pytest.mark.acceptance
def test_a_sample_of_the_sequences_of_two_operations():
    print(crash("--length", "2", "--cases", "0.02", "--share", "0.5", "--one-kind", "--seed", "11"))


@pytest.mark.acceptance
@pytest.mark.parametrize(
    ("bug", "case"),
    [
        ("renamed_before_bytes", "near: append A/foo 200; rename A/foo A/new"),
        ("fsync_without_flush", "near: append A/foo 200; fsync A/foo"),
    ],
)
def test_seeded_bugs_are_found(bug, case):
    assert "FOUND" in crash("--bug", bug, "--case", case, "--kind", "all", finds=True)


@pytest.mark.acceptance
def test_changes_under_a_resumed_lease():
    case = "near: append A/foo 200; rename A/foo A/new"
    print(crash("--case", case, "--one-kind"))


@pytest.mark.acceptance
def test_synced_changes_in_a_queue_journal():
    case = "near: mkdir A/d; create A/d/x; fsyncdir A/d; rename A/d/x A/d/y; fsyncdir A/d"
    arguments = ("--case", case)
    print(crash(*arguments))
    assert "lacks" in crash(
        *arguments, "--bug", "queue_not_replayed", "--kind", "client", finds=True
    )


def test_unlinking_one_hard_link_is_ordered_after_the_files_data():
    crash("--case", "near: append A/foo 200; unlink A/foo", "--kind", "all")


def verdict(text, seen_after, *, acked, begun, settled=False):
    """Run the crash consistency checker on the tree left by a test case's first operations."""
    case = Case.parse(text)
    tree, observed = fixed(), fixed()
    tree.begin()
    for number, op in enumerate(case.ops):
        tree.apply(number, op)
        if number < seen_after:
            observed.apply(number, op)
    observed.begin()
    paths = observed.paths(0)
    data = {p: observed.nodes[i].data for p, i in paths.items() if observed.nodes[i].kind == "f"}
    return tree.find_violation(
        observed.seen(paths), data, acked=acked, begun=begun, settled=settled
    )


def test_the_model_allows_only_prefixes_that_include_synced_changes():
    text = "near: create A/new; append A/new 300; fsync A/new; unlink A/foo"
    assert verdict(text, 0, acked=2, begun=3) is None
    assert verdict(text, 2, acked=3, begun=4) is None
    assert verdict(text, 4, acked=3, begun=4) is None
    assert "lacks" in verdict(text, 0, acked=3, begun=4)
    assert "A/new has 0 bytes" in verdict(text, 1, acked=3, begun=4)
    assert verdict(text, 2, acked=4, begun=4, settled=True) is not None


def test_the_model_requires_a_files_data_before_its_rename():
    text = "near: append A/foo 200; rename A/foo A/new"
    case = Case.parse(text)
    tree, observed = fixed(), fixed()
    tree.begin()
    for number, op in enumerate(case.ops):
        tree.apply(number, op)
    observed.apply(0, case.ops[1])  # only the rename
    observed.begin()
    paths = observed.paths(0)
    data = {p: observed.nodes[i].data for p, i in paths.items() if observed.nodes[i].kind == "f"}
    why = tree.find_violation(observed.seen(paths), data, acked=2, begun=2, settled=False)
    assert "A/new has 3000 bytes" in why


def test_sequences_with_failing_operations_are_pruned():
    cases = list(sequences(2))
    assert len(cases) == len(set(cases))
    assert Case("near", (Op("mkdir", ("A/new",)), Op("rmdir", ("A/new",)))) in cases
    assert not any(c.ops[0] == c.ops[1] == Op("unlink", ("A/foo",)) for c in cases)
    for case in cases:
        assert Case.parse(str(case)) == case
    try:
        fixed().apply(0, Op("rmdir", ("A",)))
    except Refused:
        return
    raise AssertionError("a non-empty directory was removed")
