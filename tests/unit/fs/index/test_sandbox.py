"""The kernel's limits on a confined index process."""

import subprocess
import sys

import pytest

PROGRAM = """
import os, socket, sys
from pathlib import Path
from cfs.fs.index import sandbox

if missing := sandbox.confine(Path.cwd()):
    sys.exit(f"unavailable: {missing}")
for statement in sys.argv[1:]:
    try:
        exec(statement)
    except PermissionError:
        print(statement)
"""
ALLOWED = ["os.mkdir('d'); Path('d/f').write_text('x'); os.unlink('d/f')", "import decimal"]
DENIED = [
    "open('../key')",
    "open('../new', 'w')",
    "os.unlink('../key')",
    "os.truncate('../key', 0)",
    "os.symlink('../key', 'link')",
    "socket.socket()",
    "socket.socket(socket.AF_UNIX)",
]


def test_only_the_index_directory_and_libraries_are_accessible(tmp_path):
    (tmp_path / "key").write_text("secret")
    (tmp_path / "index").mkdir()
    done = subprocess.run(
        [sys.executable, "-P", "-c", PROGRAM, *ALLOWED, *DENIED],
        cwd=tmp_path / "index",
        capture_output=True,
        text=True,
        check=False,
    )
    if done.stderr.startswith("unavailable"):
        pytest.skip(done.stderr)
    assert done.stdout.splitlines() == DENIED, done.stderr
