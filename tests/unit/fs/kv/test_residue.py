"""An LMDB file holds nothing of the process's memory but the records that were written."""

import os
import subprocess
import sys

FILLER = 0xA5
WRITER = """
import pathlib, sys
from cfs.fs.kv.lmdb_store import LmdbStore

store = LmdbStore(pathlib.Path(sys.argv[1]))
for size in (1, 300, 3000, 5000, 70_000):
    store.write([(b"%d %d" % (size, n), bytes(size)) for n in range(30)], sync=True)
store.close()
"""


def test_the_unused_parts_of_pages_hold_no_freed_memory(tmp_path):
    # With this variable, glibc fills each allocation with the complement of its value.
    environment = os.environ | {"MALLOC_PERTURB_": str(FILLER ^ 0xFF)}
    subprocess.run((sys.executable, "-c", WRITER, tmp_path), env=environment, check=True)
    assert (tmp_path / "data.mdb").read_bytes().count(bytes([FILLER]) * 8) == 0
