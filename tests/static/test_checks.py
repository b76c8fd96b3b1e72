"""The linters, the type checker and the engine's own tests, as items of the work queue."""

import subprocess
import sys
from pathlib import Path

import pytest

from tools.shell import TOP

BIN = Path(sys.executable).parent
SOURCES = ("cfs", "tests", "bench", "tools", "deploy", "engine", "examples")
CHECKS = {
    "formatting": (BIN / "ruff", "format", "--check", *SOURCES),
    "lint": (BIN / "ruff", "check", *SOURCES),
    "types": (BIN / "mypy",),
    "engine-lint": ("sh", "engine/build.sh", "check", sys.prefix),
    "engine-tests": ("sh", "engine/build.sh", "test", sys.prefix),
}


@pytest.mark.parametrize("name", CHECKS)
def test_the_check_passes(name):
    assert subprocess.run(CHECKS[name], cwd=TOP, timeout=3600, check=False).returncode == 0
