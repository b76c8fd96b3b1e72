"""Tests how the SQLite store writes, and how it opens after a failure."""

import functools
import shutil
import sqlite3
from contextlib import closing

import pytest

from cfs.core.errors import Corrupt, NoSpace, Unavailable
from cfs.fs.kv.sqlite_store import SqliteStore


@pytest.fixture
def failures(monkeypatch):
    """The error code with which a statement fails, by its first words."""
    codes = {}

    class Connection(sqlite3.Connection):
        def execute(self, statement, *arguments):
            for words, code in codes.items():
                if statement.startswith(words):
                    error = sqlite3.OperationalError("injected")
                    error.sqlite_errorcode = code
                    raise error
            return super().execute(statement, *arguments)

    monkeypatch.setattr(sqlite3, "connect", functools.partial(sqlite3.connect, factory=Connection))
    return codes


def test_a_write_that_fails_halfway_changes_nothing(tmp_path, failures):
    with closing(SqliteStore(tmp_path / "db")) as store:
        store.write([(b"old", b"1")], sync=True)
        failures["INSERT"] = sqlite3.SQLITE_FULL
        with pytest.raises(NoSpace):
            store.write([(b"old", None), (b"new", b"2")], sync=True)
        assert list(store.scan(b"", b"\xff")) == [(b"old", b"1")]
    with pytest.raises(Unavailable, match="is closed"):
        store.write([], sync=True)


def test_opening_merges_the_log_whose_end_may_be_only_in_the_page_cache(tmp_path):
    (tmp_path / "live").mkdir()
    with closing(SqliteStore(tmp_path / "live/db")) as store:
        store.write([(b"key", b"value")], sync=True)
        shutil.copytree(tmp_path / "live", tmp_path / "killed")
    with closing(SqliteStore(tmp_path / "killed/db")):
        shutil.copy(tmp_path / "killed/db", tmp_path / "without-log")
    with closing(SqliteStore(tmp_path / "without-log")) as store:
        assert store.get(b"key") == b"value"


def test_only_a_full_disk_excuses_a_log_that_cannot_be_merged(tmp_path, failures):
    failures["PRAGMA wal_checkpoint"] = sqlite3.SQLITE_FULL
    SqliteStore(tmp_path / "db").close()
    failures["PRAGMA wal_checkpoint"] = sqlite3.SQLITE_IOERR
    with pytest.raises(OSError, match="injected"):
        SqliteStore(tmp_path / "db")


@pytest.mark.parametrize("code", [sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_CORRUPTFS])
def test_a_bad_sector_at_the_opening_is_damage(tmp_path, failures, code):
    failures["PRAGMA journal_mode"] = code
    with pytest.raises(Corrupt, match="rebuild it"):
        SqliteStore(tmp_path / "db")


def test_a_store_returns_free_pages_and_opens_without_a_change(tmp_path, failures):
    keys = [b"%d" % number for number in range(300)]
    with closing(SqliteStore(tmp_path / "db")) as store:
        store.write([(key, bytes(4000)) for key in keys], sync=True)
        store.write([(key, None) for key in keys], sync=True)
    assert (tmp_path / "db").stat().st_size < 200_000
    failures["PRAGMA auto_vacuum"] = sqlite3.SQLITE_FULL  # it writes the file's header
    SqliteStore(tmp_path / "db").close()
