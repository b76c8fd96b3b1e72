"""The workloads run as a script, without the package `bench` on the path."""

import json
import subprocess
import sys

from bench.run import FSBENCH


def test_the_script_measures_a_row(tmp_path):
    words = [sys.executable, FSBENCH, tmp_path, "--only", "create", "--scale", "0.01"]
    done = subprocess.run(words, capture_output=True, cwd=tmp_path, check=True)
    assert json.loads(done.stdout.splitlines()[-1])["create"] > 0
