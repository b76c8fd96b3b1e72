"""SQLite databases whose journals are in the trash, for the tests of undelete."""

import contextlib
import shutil
import sqlite3
import time

from tests.system.cluster import cfs

IDLE_S = 3
"""How long the databases are unused before their deletion: much longer than a commit takes."""


def create_databases(top):
    """Create a database in each journal mode, and one with an interrupted transaction."""
    top.mkdir()
    (top / "travel-journal").write_text("no database")
    for mode in ("wal", "delete"):
        with contextlib.closing(sqlite3.connect(top / mode)) as database:
            database.executescript(f"pragma journal_mode={mode}; create table t as select 1 n")
    shutil.copy(top / "delete", top / "busy")
    with contextlib.closing(sqlite3.connect(top / "busy")) as database:
        database.executescript("pragma cache_size=1; begin; update t set n=zeroblob(200000)")
        for suffix in ("", "-journal"):
            shutil.copy(top / f"busy{suffix}", top / f"crashed{suffix}")
    cfs("sync", top.parent)


def delete_databases(top):
    time.sleep(IDLE_S)
    shutil.rmtree(top)
    cfs("sync", top.parent)


def check_databases(top):
    journals = {path.name for path in top.glob("*-journal")}
    for name in ("wal", "delete", "crashed"):
        with contextlib.closing(sqlite3.connect(top / name)) as database:
            assert database.execute("select n from t").fetchall() == [(1,)]
    assert journals == {"crashed-journal", "travel-journal"}
