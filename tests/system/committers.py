"""Databases whose writers commit numbered transactions, for tests that stall and kill them.

    python -m tests.system.committers KIND PLACE WRITER PAUSE_S

A writer prints each transaction's number once its commit has returned. Every transaction inserts a
row with a checksummed body and increments a counter, so that a torn one is noticed too. After any
error a writer reports it on standard error and exits, like a service that is then restarted.
"""

import contextlib
import hashlib
import itertools
import os
import random
import sqlite3
import subprocess
import sys
import time
from pathlib import Path

import lmdb

SQLITE_MODES = {
    "sqlite": ("delete", "immediate"),
    "sqlite-exclusive": ("truncate", "exclusive"),
    "sqlite-wal": ("wal", "immediate"),
}
"""The journal mode and the kind of transaction. `synchronous` is SQLite's default, FULL."""
LMDB_BYTES = 1 << 30
SCHEMA = "create table t (id text primary key, body text); create table n as select 0 as n;"


def body(key):
    """Return the value that belongs to a key: up to 6 KiB, so that pages split and overflow."""
    digest = hashlib.sha256(key.encode()).hexdigest()
    return digest * (1 + int(digest[:2], 16) % 96)


def postgres_programs():
    """Return the directory of the newest installed PostgreSQL, or None."""
    return max((p.parent for p in Path("/usr/lib/postgresql").glob("*/bin/initdb")), default=None)


def psql(sockets):
    """Return the command that runs SQL from standard input on the server at a socket directory."""
    return ["psql", "-h", str(sockets), "-U", "postgres", "-XAtq", "-v", "ON_ERROR_STOP=1"]


def create(kind, place):
    """Create an empty database; for PostgreSQL, its tables."""
    if kind in SQLITE_MODES:
        with contextlib.closing(sqlite3.connect(place)) as database:
            database.executescript(f"pragma journal_mode={SQLITE_MODES[kind][0]}; {SCHEMA}")
    elif kind == "lmdb":
        with lmdb.open(str(place), map_size=LMDB_BYTES) as env, env.begin(write=True) as txn:
            txn.put(b"n", b"0")
    else:
        subprocess.run(psql(place), input=SCHEMA, text=True, check=True)


def contents(kind, place):
    """Check a database's structure, and return its rows and its counter."""
    if kind in SQLITE_MODES:
        with contextlib.closing(sqlite3.connect(place, timeout=120)) as database:
            assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
            rows = dict(database.execute("select id, body from t"))
            return rows, database.execute("select n from n").fetchone()[0]
    if kind == "lmdb":
        with lmdb.open(str(place), map_size=LMDB_BYTES) as env, env.begin() as txn:
            rows = {key.decode(): value.decode() for key, value in txn.cursor()}
        return rows, int(rows.pop("n"))
    query = "create extension amcheck; select bt_index_check('t_pkey', true); table t; table n;"
    done = subprocess.run(psql(place), input=query, text=True, check=True, stdout=subprocess.PIPE)
    *lines, count = done.stdout.split()
    return dict(line.split("|") for line in lines), int(count)


def _sqlite(kind, place):
    mode, begin = SQLITE_MODES[kind]
    database = sqlite3.connect(place, timeout=120, isolation_level=None)
    database.execute(f"pragma journal_mode={mode}")
    database.execute("pragma wal_autocheckpoint=100")

    def commit(key, pause):
        database.execute(f"begin {begin}")
        database.execute("insert into t values (?, ?)", (key, body(key)))
        pause()
        database.execute("update n set n = n + 1")
        database.execute("commit")

    return commit


def _lmdb(_kind, place):
    env = lmdb.open(place, map_size=LMDB_BYTES)

    def commit(key, pause):
        with env.begin(write=True) as txn:
            txn.put(key.encode(), body(key).encode())
            pause()
            txn.put(b"n", b"%d" % (int(txn.get(b"n")) + 1))

    return commit


def _postgres(_kind, place):
    session = subprocess.Popen(
        psql(place), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
    )

    def commit(key, pause):
        session.stdin.write(f"begin; insert into t values ('{key}', '{body(key)}');\n")
        pause()
        session.stdin.write("update n set n = n + 1; commit; select 'committed';\n")
        if session.stdout.readline() != "committed\n":
            raise ConnectionError("the server did not confirm the commit")

    return commit


def main(kind, place, writer, pause_s):
    rng = random.Random(writer)

    def pause():
        time.sleep(float(pause_s) * rng.random())

    try:
        commit = {"lmdb": _lmdb, "postgres": _postgres}.get(kind, _sqlite)(kind, place)
        for number in itertools.count():
            commit(f"{writer}.{number}", pause)
            os.write(1, f"{writer}.{number}\n".encode())
            pause()
    except (sqlite3.Error, lmdb.Error, OSError) as error:
        sys.exit(f"{kind}: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
