"""Runs the POSIX conformance tables, with a local file system as the oracle."""

import json
import sys

import pytest

from tests.system.cluster import LIGHT, run

OPTIONS = LIGHT
ORACLES = {"ext2/ext3"}
"""Local file system types trusted as oracles.

Others may fail test cases through their own quirks.
"""


def differing(directory):
    """Run all POSIX conformance cases in a directory; return those with an unexpected outcome."""
    directory.mkdir()
    done = run(sys.executable, "-m", "tests.system.posix.runner", directory, timeout=300)
    report = json.loads(done.stdout)
    assert report["rows"] > 1500
    return [f"{row}, got {actual}" for row, actual in report["wrong"]]


def test_the_table_is_true_of_a_local_file_system(tmp_path):
    kind = run("stat", "-f", "-c", "%T", tmp_path).stdout.strip()
    if kind not in ORACLES:
        pytest.skip(f"{kind} is no oracle: {sorted(ORACLES)}")
    assert differing(tmp_path / "rows") == []


def test_every_operation_answers_as_the_table_says(cluster, tmp_path):
    with cluster.mounted(tmp_path / "posix", "--suid", "--dev") as mount:
        assert differing(mount / "rows") == []
