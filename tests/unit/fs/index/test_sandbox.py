"""The kernel's limits on a confined index process."""

import subprocess
import sys

import pytest

from tests.system.namespaces import UNSHARE_MOUNTS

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
EVICTION = """
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from cfs.fs.index import sandbox

with ThreadPoolExecutor(1) as unconfined:
    unconfined.submit(int).result()
    sandbox.confine(Path.cwd())
    # A remount evicts the unused dentries, as memory pressure does. It need not succeed.
    unconfined.submit(subprocess.call, ["mount", "-o", "remount", "/proc"]).result()
Path("/proc/self/cgroup").read_text()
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


def test_duckdb_can_read_its_limits_after_the_dentry_cache_shrinks(tmp_path):
    own_proc = [*UNSHARE_MOUNTS, "unshare", "--pid", "--fork", "--mount-proc"]
    if subprocess.run([*own_proc, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs a /proc of its own")
    done = subprocess.run(
        [*own_proc, sys.executable, "-P", "-c", EVICTION],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
