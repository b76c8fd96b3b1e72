"""The self-test notices wrong results and slow fallbacks of native libraries."""

import subprocess
import sys

import pytest

from cfs.fs.node import self_test
from cfs.fs.node.processes import ProcessError

WITHOUT_EXTENSIONS = """
import os, runpy, sys
sys.modules["pyfastcdc.cy"] = None
os.environ["PYTHON_ZSTANDARD_IMPORT_POLICY"] = "cffi"
from cfs.core.code import isal
isal.load = lambda: None
runpy.run_module("cfs.fs.node.self_test", run_name="__main__")
"""


def test_the_locked_libraries_pass():
    assert self_test.check(self_test.TESTS) == []


def test_a_wrong_result_names_the_library(monkeypatch):
    monkeypatch.setattr("crc32c.crc32c", lambda _: 0)
    with pytest.raises(ProcessError, match="crc32c failed its self-test"):
        self_test.check_imported()


def test_packages_accept_no_fallback():
    command = [sys.executable, "-c", WITHOUT_EXTENSIONS]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "not in use for pyeclib, pyfastcdc, zstandard;" in done.stderr
