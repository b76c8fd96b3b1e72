"""Counts the work of starts, scrubs, listings and repairs, which twenty disks multiply."""

import errno
import random
import sqlite3
from contextlib import closing
from itertools import pairwise
from unittest import mock

import pytest

from cfs.core.api.moving import Held, ListHeld
from cfs.core.api.store import ListFragments
from cfs.core.errors import Corrupt
from cfs.core.place.repair import Copies, fetch_of
from cfs.core.segment.record import BLOCK_BYTES, checksum_blocks, payload_matches
from cfs.fs.disk import real
from cfs.fs.kv import sqlite_store
from cfs.fs.root.storage.placement.fragments import in_write_order
from cfs.fs.store import recovery, transfer
from cfs.fs.store.engine import Disk
from cfs.fs.store.fragment_log import FragmentLog

from .rig import Rig, delete, listing, make_put, segment_of, store
from .test_large_disks import Node, noise, open_real


def results_of(monkeypatch, owner, name):
    """Return a list that collects the arguments and the result of each call of a method."""
    calls, method = [], getattr(owner, name)

    def call(self, *args):
        calls.append((args, result := method(self, *args)))
        return result

    monkeypatch.setattr(owner, name, call)
    return calls


def test_a_walk_takes_few_rows_from_sqlite(tmp_path, monkeypatch):
    numbers = random.Random(1).sample(range(1000), 600)
    with closing(open_real(tmp_path, 9)) as disk:
        store(disk, *(make_put(number, b"x") for number in numbers[:-5]))
        disk.checkpoint()
        store(disk, *(make_put(number, b"x") for number in numbers[-5:]))
        delete(disk, numbers.pop(7))
        queries = results_of(monkeypatch, sqlite_store.SqliteStore, "_query")
        assert [step[1] for step in disk.walk(b"", 1000)] == list(map(segment_of, numbers))
        assert sum(len(rows) for _, rows in queries) < 12


@pytest.mark.parametrize("damage", ["NULL", "7", "'text'"])
def test_joined_rows_keep_empty_values_and_show_wrong_types(tmp_path, damage):
    pairs = {b"\0": b"", b"\0,": b"", b"a": b"\0,\0", b"b": b""}
    with closing(sqlite_store.SqliteStore(tmp_path / "db", hints=True)) as hints:
        hints.write(pairs.items(), sync=True)
        assert dict(hints.scan(b"", b"z")) == hints.get_many([*pairs, b"c"]) == pairs
        assert hints.get_many([b"b"]) == {b"b": b""}
    with closing(sqlite3.connect(tmp_path / "db")) as connection, connection:
        connection.execute(f"UPDATE pairs SET value = {damage} WHERE key = x'61'")
    hints = sqlite_store.SqliteStore(tmp_path / "db", hints=True)
    with closing(hints), pytest.raises(Corrupt):
        list(hints.scan(b"", b"z"))


def test_a_replay_reads_each_byte_once_and_in_order(monkeypatch):
    monkeypatch.setattr(recovery, "_WINDOW_BYTES", 16_384)
    rig = Rig()
    store(rig.open(), *(make_put(n, noise(n, 3000 * n)) for n in range(1, 15)))
    rig.crash()
    reads = results_of(monkeypatch, FragmentLog, "read_stored")
    assert len(listing(rig.open())) == 14
    assert len(reads) > 5
    assert all(args[1] + len(data) == then[1] for (args, data), (then, _) in pairwise(reads))


@pytest.mark.parametrize("length", [1, 4 * BLOCK_BYTES - 1, 4 * BLOCK_BYTES, 17 * BLOCK_BYTES + 5])
def test_one_checksum_finds_damage_in_any_block(length):
    payload = memoryview(bytearray(noise(1, length)))
    crcs = checksum_blocks(payload)
    assert payload_matches(crcs, payload)
    assert not payload_matches(crcs[:-4], payload)
    for at in (*range(0, length, BLOCK_BYTES), length - 1):
        payload[at] ^= 1
        assert not payload_matches(crcs, payload)
        payload[at] ^= 1


@pytest.mark.parametrize("direct", [real._open_direct, lambda _: -1, OSError(errno.EMFILE, "")])
def test_a_scrub_finds_the_same_with_and_without_direct_reads(tmp_path, monkeypatch, direct):
    with closing(open_real(tmp_path, 9)) as disk:
        store(disk, *(make_put(n, noise(n, 300_000)) for n in range(4)))
        rows = [step[1:] for step in disk.walk(b"", 9)]
        monkeypatch.setattr(real, "_open_direct", mock.Mock(side_effect=direct))
        assert not disk.suspects_in(rows)  # the next read may get this buffer again
        with (tmp_path / "00000001.volume").open("r+b") as file:
            file.seek(rows[1][2].payload_at + 100_000)
            file.write(b"damage")
            file.truncate(rows[3][2].offset + 8192)
        assert disk.suspects_in(rows) == rows[1::2]


@pytest.mark.parametrize("is_even", [True, False])
def test_a_page_of_a_listing_does_not_cost_a_page_on_every_disk(monkeypatch, is_even):
    node, numbers = Node([Rig() for _ in range(10)]), range(1, 601)

    async def body():
        for n in numbers:
            await node.committer(n % 10 if is_even else (n - 1) // 60).submit(make_put(n, b"x"))
        pages = results_of(monkeypatch, Disk, "after")
        reply = await node.call("list", ListFragments(limit=50))
        assert [info.segment for info in reply.fragments] == list(map(segment_of, numbers[:50]))
        assert not reply.end
        assert (sum(len(page) for _, page in pages) < 150) == is_even

    node.run(body)


def test_the_disks_share_the_entries_that_a_repair_scans_for_one_page(monkeypatch):
    monkeypatch.setattr(transfer, "PAGE_SCANNED_MAX", 60)
    store(disk := Rig().open(), *(make_put(n, b"x") for n in range(1, 9)))
    request = ListHeld(groups=(), group_count=4)
    assert transfer.page_of(disk, request, 100, 20) == ([], (segment_of(3), 0))


@pytest.mark.parametrize(
    ("index", "expected"),
    [(0, range(11, -1, -1)), (1, (*range(10, -1, -2), *range(11, 0, -2)))],
    ids=["rebuilt", "copied"],
)
def test_a_repair_reads_each_source_in_write_order_across_groups(index, expected):
    sizes = ("data", "parity", "segment_length", "length", "raw_bytes", "sealed_bytes")
    form, rows, window = dict.fromkeys(sizes, 1), [], {}
    for group, source in enumerate((9, 5, 9, 5)):
        for n in range(group, 12, 4):
            row = Held(segment=segment_of(n), index=1, digest=b"", written_ms=99 - n, **form)
            copies = window.setdefault(group, {})[row.segment] = Copies(held=[(source, row)])
            rows.append((group, fetch_of(copies, index)))
    ordered = [fetch.segment for _, fetch in in_write_order(rows, window)]
    assert ordered == list(map(segment_of, expected))
