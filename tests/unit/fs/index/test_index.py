"""The file index from a shard's records to query results, with the writer in this process."""

import gc
import random
import stat
import subprocess
import sys
from pathlib import Path

import duckdb
import pytest
import trio

from cfs.core.api.annex import ANNEX
from cfs.core.api.reports import Filter, GetChanges
from cfs.core.errors import Corrupt, NotFound, Refused, Unavailable
from cfs.core.kv import MemoryStore
from cfs.core.meta import keys, records
from cfs.core.raft.message import Config
from cfs.fs.index import database, queries, results, tasks, writer
from cfs.fs.index.feeder import Feeder
from cfs.fs.meta.shard import changes
from cfs.fs.meta.state import change_log
from cfs.fs.meta.state.state import State


class Rig:
    """One shard and its index. It also stands in for the writer's process."""

    def __init__(self):
        self.state = State(MemoryStore()).create(1, Config(voters=(1,)))
        self.between_pages = lambda: None
        self.feeder = Feeder(Path(), 1, self._fetch)
        self.feeder.writer = self
        self._writer = writer.Writer("spill")
        self.state.fold(inode(1, stat.S_IFDIR, parent=1))

    async def _fetch(self, request):
        self.between_pages()
        changes.page(self.state, request)  # every first reply is lost
        return changes.page(self.state, request)

    async def call(self, task, _result, timeout_s):
        if isinstance(task, tasks.Commit):
            return self._writer.commit(task.keep)
        return self._writer.ingest(task)

    def ask(self, query):
        trio.run(self.feeder.update)
        return queries.run(self.feeder.manifest, query, "spill")

    def sql(self, text):
        return list(self.ask(tasks.Sql(text)).rows)


def inode(ino, kind=stat.S_IFREG, **fields):
    zero = dict.fromkeys(("uid", "gid", "atime_ns", "mtime_ns", "ctime_ns", "btime_ns"), 0)
    record = records.Inode(mode=kind, nlink=1, generation=1, **(zero | fields))
    return {keys.inode(ino): records.INODE.encode(record, 0)}


def entry(parent, name, ino):
    record = records.Entries((records.Slot(0, name, ino, 0),))
    return {keys.entries(parent, keys.name_hash(name)): records.ENTRIES.encode(record, 0)}


@pytest.fixture
def rig(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(database, "RESERVE_BYTES", 0)
    return Rig()


@pytest.mark.parametrize("delta_bytes", [0, 1 << 20])
def test_the_index_converges_while_the_shard_changes(rig, monkeypatch, delta_bytes):
    monkeypatch.setattr(changes, "PAGE_RECORDS", 7)
    monkeypatch.setattr(change_log, "CHANGES_MAX", 100)
    monkeypatch.setattr(writer, "BUFFER_BYTES", 8000)
    monkeypatch.setattr(writer, "DELTA_BYTES_MIN", delta_bytes)
    chance, model = random.Random(delta_bytes), {}

    def mutate():
        ino, size = chance.randrange(2, 60), chance.randrange(1000)
        change = inode(ino, size=size) | entry(1, b"%d" % ino, ino)
        model[f"/{ino}"] = size
        if chance.random() < 0.3:
            change = dict.fromkeys(change)
            del model[f"/{ino}"]
        if chance.random() < 0.5:
            rig.state.fold(change)
        else:
            rig.state.take_over(change, b"")

    rig.between_pages = mutate
    for burst in (80, 20, 30, 80, 5):
        for _ in range(burst):
            mutate()
        scanned = rig.feeder.scanned_records
        assert dict(rig.sql("SELECT path, size FROM files WHERE type = 'file'")) == model
        assert (rig.feeder.scanned_records > scanned) == (burst == 80)  # only after an overflow


def test_an_update_gives_up_on_a_shard_that_keeps_losing_its_log(rig, monkeypatch):
    monkeypatch.setattr(changes, "PAGE_RECORDS", 1)
    rig.state.fold(inode(2))
    rig.between_pages = lambda: changes.page(rig.state, GetChanges(shard=0, log_id=b"other"))
    with pytest.raises(Unavailable, match="changes faster"):
        rig.sql("SELECT 1")
    rig.between_pages = lambda: None
    assert rig.sql("SELECT count(*) FROM inodes") == [(2,)]


def test_files_are_deleted_only_when_no_query_reads_them(rig):
    def change(ino):
        rig.state.fold(inode(ino))
        trio.run(rig.feeder.update)
        return rig.feeder.manifest

    change(2)
    rig.feeder.in_use.append(held := change(3))
    obsolete, _, _ = map(change, (4, 5, 6))
    database.verify(held.files)
    with pytest.raises(Corrupt, match="No such file"):
        database.verify(obsolete.files)


def test_the_writer_retains_nothing_per_record(rig):
    for ino in range(2, 10_000):
        rig.state.fold(inode(ino))
    blocks = []
    for _ in range(2):
        rig.state.change_log = None  # forces a scan
        trio.run(rig.feeder.update)
        gc.collect()
        blocks.append(sys.getallocatedblocks())
    assert blocks[1] - blocks[0] < 5000


def test_half_moved_directories_and_hidden_ones_add_no_paths(rig):
    for parent, name, ino in ((1, b"a", 2), (2, b"b", 3), (1, ANNEX, 4)):
        rig.state.fold(inode(ino, stat.S_IFDIR, parent=parent) | entry(parent, name, ino))
    rig.state.fold(entry(3, b"cycle", 2))
    assert rig.sql("SELECT prefix FROM directories ORDER BY 1") == [("/",), ("/a/",), ("/a/b/",)]


def test_patterns_match_as_in_find(rig):
    Path("tree").mkdir()
    for ino, name in enumerate(("日本", "a\nb", "a.b", "*", "[", "]", "7", "[]"), 2):
        Path("tree", name).touch()
        rig.state.fold(inode(ino) | entry(1, name.encode(), ino))
    for pattern in ("??", "a*", "a.b", r"\*", "[", "[]", "[]7]", "[!0-9]", "[^*]", "[[:digit:]]"):
        command = ["find", "tree", "-type", "f", "-name", pattern, "-printf", r"/%P\0"]
        expected = subprocess.check_output(command, env={"LC_ALL": "C.UTF-8"}).split(b"\0")[:-1]
        rows = rig.ask(tasks.Search(where=Filter(name=pattern))).rows
        assert [row[0] for row in rows] == sorted(expected) != [], pattern


def test_extreme_attributes_are_indexed(rig):
    for ino, time_ns in ((2, -(1 << 63)), (3, (1 << 64) - 1)):
        rig.state.fold(inode(ino, mtime_ns=time_ns, uid=(1 << 32) - 1, size=(1 << 63) - 1))
        rig.state.fold(entry(1, b"%d" % ino, ino))
    assert [row[6][:4] for row in rig.ask(tasks.Search()).rows] == ["1677", "2554"]
    assert rig.ask(tasks.Ranking(by="user")).total.size == queries.INTEGER_MAX


@pytest.mark.parametrize(
    "sql",
    [
        "FROM read_text('secret')",
        "FROM read_text('spill/../secret')",
        "FROM glob('*')",
        "FROM query('FROM read_csv(''secret'')')",
        "FROM manifest",
        "COPY files TO 'INDEX'",
        "SELECT 1; COPY files TO 'new'",
        "EXPLAIN ANALYZE COPY files TO 'INDEX'",
        "ATTACH 'new'",
        "SET enable_external_access = true",
        "LOAD './secret'",
        "",
        "FROM query('COPY files TO ''INDEX''')",
    ],
)
def test_sql_reaches_nothing_outside_the_index(rig, sql):
    trio.run(rig.feeder.update)
    Path("secret").write_text("secret")
    before = {path: path.read_bytes() for path in Path().iterdir()}
    with pytest.raises((Refused, duckdb.Error), match=r"SELECT statement|Permission|not exist"):
        rig.sql(sql.replace("INDEX", rig.feeder.manifest.files[0]))
    assert {path: path.read_bytes() for path in Path().iterdir()} == before


def test_functions_that_bypass_the_locked_configuration_write_no_file(rig):
    logging = "enable_logging(storage='file', storage_path='escape.csv', storage_buffer_size=0)"
    rig.sql(f"SELECT write_log('x', level := 'error') FROM range(9) LEFT JOIN {logging} ON true")
    rig.sql("FROM enable_profiling(format='json', save_location='escape.json')")
    rig.sql("FROM files")
    assert not list(Path().glob("escape*"))


def test_every_sql_type_has_a_portable_value(rig):
    values = "1.5, 'inf'::DOUBLE, 1::HUGEINT << 70, [1], to_timestamp(0), NULL, 1 AS a, 2 AS a"
    assert rig.sql(f"SELECT {values}; -- comment") == [
        (1.5, "inf", str(1 << 70), "[1]", "1970-01-01 00:00:00+00", None, 1, 2)
    ]
    assert rig.sql("DESCRIBE files")[0][:2] == ("path", "VARCHAR")


def test_large_results_are_paged_bounded_and_expired(rig, monkeypatch):
    monkeypatch.setattr(results, "PAGE_VALUES", 10)
    first = rig.ask(tasks.Sql("FROM range(25) ORDER BY 1 DESC"))
    pages = [first, *(results.load(Path(), first.result_id, n) for n in range(1, first.pages))]
    assert [row[0] for page in pages for row in page.rows] == list(range(24, -1, -1))
    with pytest.raises(NotFound):
        results.load(Path(), f"../results/{first.result_id}", 1)
    monkeypatch.setattr(results, "RESULT_BYTES_MAX", 500)
    for sql in ("FROM range(1000)", "SELECT repeat('x', 3000000)"):
        with pytest.raises(Refused, match="select less"):
            rig.sql(sql)
    monkeypatch.setattr(results, "KEEP_S", -60)
    results.expire(Path())
    assert not list(Path("results").iterdir())


def test_the_index_leaves_the_last_free_space_to_the_metadata(rig, monkeypatch):
    monkeypatch.setattr(database, "RESERVE_BYTES", 1 << 60)
    with pytest.raises(Refused, match="no room for the index"):
        rig.sql("SELECT 1")
    assert not list(Path().iterdir())
