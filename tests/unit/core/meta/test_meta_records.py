"""Golden bytes of keys, records and commands: a change here is a change of the format on disk."""

from __future__ import annotations

import pytest

from cfs.core.api.meta import (
    Caller,
    CopyRange,
    ExtentKind,
    Lock,
    MakeOrphan,
    OpResult,
    Store,
    Unlink,
)
from cfs.core.api.object_events import EventKind, ObjectEvent
from cfs.core.errors import Corrupt, Malformed
from cfs.core.meta import (
    announcing,
    commands,
    intents,
    keys,
    outbox,
    pages,
    places,
    records,
    sessions,
    tree_walks,
)
from cfs.core.meta.extents import hole
from tests.model.shard_world import chunk, inline

SEGMENT = bytes(range(16))
PLACE = commands.Place(tree=1, parent=2, name=b"f", path=b"d/f", since=3, announced=4, is_due=True)


def batch(op: commands.ClientOp) -> bytes:
    """Encode a Raft log entry that holds one client operation."""
    ops = commands.ClientOps(session=1, first_seq=2, acked=1, ops=(op,))
    return commands.encode_batch(commands.Batch(5, (ops,)))


KEYS = {
    "inode": (keys.inode(258), "690000000000000102"),
    "entries": (keys.entries(1, 5), "6400000000000000010000000000000005"),
    "page": (keys.page(1, 1 << 33), "6500000000000000010000000200000000"),
    "inline": (keys.inline(2, 9), "6200000000000000020000000000000009"),
    "mark": (keys.mark(9, 2), "6e00000000000000090000000000000002"),
    "reference": (
        keys.reference(SEGMENT, 3, 1 << 32),
        "72000102030405060708090a0b0c0d0e0f00000000000000030100000000",
    ),
    "candidate": (keys.candidate(SEGMENT), "7a000102030405060708090a0b0c0d0e0f"),
    "xattr": (keys.xattr(4, b"user.x"), "780000000000000004757365722e78"),
    "session": (keys.session(7), "730000000000000007"),
    "answer": (keys.answer(7, 8), "6100000000000000070000000000000008"),
    "lease": (keys.lease(4), "770000000000000004"),
    "lease_of": (keys.lease_of(7, 4), "5700000000000000070000000000000004"),
    "lost delegations": (keys.lost_delegations(258), "580000000000000102"),
    "suspended": (keys.suspended(7, 4), "5a00000000000000070000000000000004"),
    "file_lock": (
        keys.file_lock(4, 7, 9, flock=True),
        "6b00000000000000040100000000000000070000000000000009",
    ),
    "file_lock_of": (
        keys.file_lock_of(7, 4, 9, flock=False),
        "4b00000000000000070000000000000004000000000000000009",
    ),
    "orphan": (keys.orphan(4), "6f0000000000000004"),
    "doomed": (keys.doomed(4), "750000000000000004"),
    "intent": (keys.intent(b"tx"), "747478"),
    "decision": (keys.decision(b"tx"), "547478"),
    "name_lock": (keys.name_lock(1, b"n"), "6c6e00000000000000016e"),
    "ino_lock": (keys.ino_lock(1), "6c690000000000000001"),
    "pins": (keys.pins(1), "6c700000000000000001"),
    "condemned": (keys.condemned(SEGMENT), "63000102030405060708090a0b0c0d0e0f"),
    "deleted": (keys.deleted(7, 8), "4400000000000000070000000000000008"),
    "local_version": (keys.local_version(keys.inode(4), 2), "7669000000000000000400000002"),
    "local_index": (keys.local_version_index(2, keys.inode(4)), "6a00000002690000000000000004"),
    "local_snapshots": (keys.LOCAL_SNAPSHOTS, "4d"),
    "state": (keys.STATE, "6d"),
    "places": (keys.places(4), "700000000000000004"),
    "unannounced": (keys.unannounced(4), "550000000000000004"),
    "walk": (keys.walk(4), "4a0000000000000004"),
    "backlog": (keys.backlog(4), "420000000000000004"),
    "event": (keys.event(4, 5), "4300000000000000040000000000000005"),
}

RECORDS = {
    "places": (
        places.PLACES.encode(places.Places((PLACE,)), 0),
        "01000000009191970102c40166c403642f660304c3",
    ),
    "unannounced": (
        announcing.UNANNOUNCED.encode(announcing.Unannounced(1, (2, 3)), 0),
        "01000000009201920203",
    ),
    "walk": (tree_walks.WALK.encode(tree_walks.Walk(1, 2, b"n"), 0), "0100000000930102c4016e"),
    "backlog": (
        outbox.BACKLOG.encode(outbox.Backlog(1, 2, 3, {"r": outbox.Cursor(4, 5)}), 0),
        "01000000009401020381a172920405",
    ),
    "event": (
        outbox.EVENT.encode(
            ObjectEvent(
                kind=EventKind.COPY,
                key=b"k",
                stamp=1,
                time_ns=2,
                size=3,
                etag="e",
                version_id="v",
                uid=4,
                via_s3=True,
                parent=5,
            ),
            0,
        ),
        "01000000009a03c4016b010203a165a17604c305",
    ),
    "state_with_events": (
        records.STATE.encode(records.State(event_clock=1, event_bytes=2, subscriptions=3), 0),
        "0100000000dc001a0000000000000000000000000090000000000000000000010203",
    ),
    "local_snapshots": (
        records.LOCAL_SNAPSHOTS.encode(records.LocalSnapshots(numbers=(1, 3), highest=4), 0),
        "01000000009292010304",
    ),
    "inode": (
        records.INODE.encode(
            records.Inode(
                mode=0o100644,
                nlink=1,
                uid=2,
                gid=3,
                size=4,
                allocated=5,
                atime_ns=6,
                mtime_ns=7,
                ctime_ns=8,
                btime_ns=9,
                generation=10,
                version=11,
                data_version=12,
                hlc=13,
            ),
            1,
        ),
        "0100000001dc0018cd81a4010203000405060708090a0b0c00c40000000d00c400c4000000",
    ),
    "entries": (
        records.ENTRIES.encode(records.Entries((records.Slot(0, b"a", 2, 0o40000),)), 0),
        "010000000091919400c4016102cd4000",
    ),
    "mark": (records.MARK.encode(records.Mark(1, 2, 3, 4), 0), "01000000009401020304"),
    "suspended": (records.SUSPENDED.encode(records.Suspended(b"\5\0"), 0), "010000000091c4020500"),
    "lost delegations": (
        records.LOST_DELEGATIONS.encode(
            records.LostDelegations((records.History(7, 3, b"12345678"),)), 0
        ),
        "01000000009191930703c4083132333435363738",
    ),
    "record changes": (
        commands.encode_batch(commands.Batch(5, (commands.RecordChanges(session=7, inos=(9,)),))),
        "92059193ae7265636f72645f6368616e676573079109",
    ),
    "exact history": (
        records.LOST_DELEGATIONS.encode(
            records.LostDelegations((records.History(7, 3, b"", is_exact=True),)), 0
        ),
        "01000000009191940703c400c3",
    ),
    "record changes exactly": (
        commands.encode_batch(
            commands.Batch(5, (commands.RecordChanges(session=7, inos=(9,), is_exact=True),))
        ),
        "92059194ae7265636f72645f6368616e676573079109c3",
    ),
    "grant credit": (
        commands.encode_batch(commands.Batch(5, (commands.GrantCredit(session=7, inos=(9,)),))),
        "92059193a6637265646974079109",
    ),
    "early losses": (
        commands.encode_batch(
            commands.Batch(
                5, (commands.RecordEarlyLosses(session=7, losses=(commands.EarlyLoss(9, 2),)),)
            )
        ),
        "92059193ac6561726c795f6c6f737365730791920902",
    ),
    "note drained": (
        commands.encode_batch(commands.Batch(5, (commands.NoteDrained(session=7, revocations=2),))),
        "92059193a7647261696e65640702",
    ),
    "drained session": (
        records.SESSION.encode(records.Session("a", True, 1, 2, 3, drained=4), 0),
        "01000000009ea161c30102030090c2009090c20004",
    ),
    "usage with credit": (
        records.USAGE.encode(records.Usage(cap_bytes=9, credit=records.Credit(1, 2, 3, 4)), 0),
        "0100000000990000000009ffffff9401020304",
    ),
    "session after a loss": (
        records.SESSION.encode(records.Session("a", True, 1, 2, 3, first_loss=4), 0),
        "01000000009da161c30102030090c2009090c204",
    ),
    "count": (records.COUNT.encode(records.Count(3), 0), "01000000009103"),
    "session": (
        records.SESSION.encode(records.Session("n", True, 1, 2, 3), 0),
        "010000000095a16ec3010203",
    ),
    "lock": (records.LOCK.encode(records.Lock(b"t", 1), 0), "010000000093c4017401c2"),
    "ranges": (
        records.RANGES.encode(records.Ranges((records.Range(1, 5, 0, 77),)), 0),
        "01000000009191940105004d",
    ),
    "pins": (
        records.PINS.encode(records.Pins((records.Pin(b"t", 1, True),)), 0),
        "0100000000919193c4017401c3",
    ),
    "receipt": (records.RECEIPT.encode(records.Receipt(9), 0), "01000000009109"),
    "receipt of a creation": (records.RECEIPT.encode(records.Receipt(9, 7), 0), "0100000000920907"),
    "deleted": (records.DELETED.encode(records.Deleted(9), 0), "01000000009109"),
    "decision": (
        intents.DECISION.encode(intents.Decision(True, 1, 2, 3, 4), 0),
        "010000000095c301020304",
    ),
    "batch": (
        commands.encode_batch(
            commands.Batch(
                5,
                (
                    commands.ClientOps(
                        session=1, first_seq=2, acked=1, ops=(Unlink(parent=1, name=b"n"),)
                    ),
                ),
            )
        ),
        "92059197a36f70730102019196a6756e6c696e6b01c4016e0000c093000090c2",
    ),
    "batch with an expiry time": (commands.encode_batch(commands.Batch(5, (), 4)), "93059004"),
    "lock batch": (
        batch(Lock(ino=4, owner=9, kind=1, start=2, end=3, pid=7)),
        "92059197a36f7073010201919ba46c6f636b040901020307c2c2c2c293000090c2",
    ),
    "copy batch": (
        batch(CopyRange(ino=4, to=5, source=6, start=7, length=8)),
        "92059197a36f70730102019197a4636f70790405060708c093000090c2",
    ),
    "store batch": (
        batch(
            Store(
                parent=1,
                name=b"n",
                ino=4,
                mode=5,
                uid=2,
                gid=3,
                xattrs=((b"x", b"y"),),
                mtime_ns=6,
                kept_as=(7, b"v"),
                replaces=8,
                keeps_versions=True,
                cause=9,
            )
        ),
        (
            "92059197a36f7073010201919fa573746f726501c4016e04050203"
            "9192c40178c4017990069207c4017608c0c30993000090c2"
        ),
    ),
    "orphan batch": (
        batch(MakeOrphan(parent=1, mode=0o100600, uid=2, gid=3)),
        "92059197a36f70730102019199a66f727068616e01cd8180020300c300c093000090c2",
    ),
}


@pytest.mark.parametrize("name", list(KEYS))
def test_golden_key_bytes(name: str) -> None:
    encoded, golden = KEYS[name]
    assert encoded.hex() == golden


@pytest.mark.parametrize("name", list(RECORDS))
def test_golden_record_bytes(name: str) -> None:
    encoded, golden = RECORDS[name]
    assert encoded.hex() == golden


def test_an_old_batch_without_operation_times_decodes() -> None:
    entry = bytes.fromhex("92059196a36f70730102019193a6756e6c696e6b01c4016e93000090")
    command = commands.decode_batch(entry).commands[0]
    assert command == commands.ClientOps(
        session=1, first_seq=2, acked=1, ops=(Unlink(parent=1, name=b"n"),)
    )


def test_an_old_lock_without_the_held_field_decodes() -> None:
    entry = bytes.fromhex("92059197a36f7073010201919aa46c6f636b040901020307c2c2c293000090c2")
    (command,) = commands.decode_batch(entry).commands
    assert isinstance(command, commands.ClientOps)
    assert command.ops == (Lock(ino=4, owner=9, kind=1, start=2, end=3, pid=7),)


def test_an_old_inode_without_acls_decodes() -> None:
    value = bytes.fromhex("0100000001dc0014cd81a4010203000405060708090a0b0c00c40000000d00")
    inode = records.INODE.decode(value)
    assert (inode.mode, inode.hlc, inode.acl, inode.default_acl) == (0o100644, 13, b"", b"")


def test_golden_bytes_of_an_operation_with_a_caller() -> None:
    encoded = batch(Unlink(parent=1, name=b"n", caller=Caller(7, 8, (9,))))
    assert encoded.hex() == (
        "92059197a36f70730102019196a6756e6c696e6b01c4016e0000930708910993000090c2"
    )


def test_golden_bytes_of_a_last_writer() -> None:
    times = dict.fromkeys(("atime_ns", "mtime_ns", "ctime_ns", "btime_ns", "generation"), 1)
    inode = records.Inode(mode=1, nlink=1, uid=0, gid=0, **times, writer=9, writer_since=3)
    assert (
        records.INODE.encode(inode, 0).hex()
        == "0100000000dc001f010100000000000101010101010100c40000000000c400c4000000c0a0c200000903"
    )
    entry = commands.encode_batch(commands.Batch(5, (), 4, records_writers=True))
    assert entry.hex() == "94059004c3"
    assert sessions.ANSWER.encode(OpResult(own_since=(3, 0)), 0).hex() == "010000000094c09000920300"


def test_golden_page_bytes() -> None:
    tiles = [hole(0, 10), chunk(10, 5, 3, segment=2, skip=1), inline(15, 4, 6)]
    page = records.PAGE.decode(pages.encode(tiles, 2))
    assert pages.encode(tiles, 2)[:5].hex() == "0100000002"
    assert [t.kind for t in page.tiles] == [0, 1, 2]
    assert page.segments == (records.SegmentRef(tiles[1].segment, 2, 1, 1 << 22),)
    assert tiles[2].kind is ExtentKind.INLINE


def test_names_hash_to_58_bits_and_cookies_stay_above_the_reserved() -> None:
    assert keys.name_hash(b"hello") == 0x29EDBB6A00794D1
    assert all(keys.name_hash(str(n).encode()) < 1 << 58 for n in range(100))
    assert keys.cookie(0, 0) == 3
    assert keys.cookie((1 << 58) - 1, 15) < 1 << 63


def test_since_is_the_history_epoch() -> None:
    assert records.since_of(records.COUNT.encode(records.Count(1), 77)) == 77


@pytest.mark.parametrize("value", [b"", b"\x01\0\0\0\0", b"\x01\0\0\0\0\xc1"])
def test_an_undecodable_record_is_corrupt(value: bytes) -> None:
    with pytest.raises(Corrupt):
        records.COUNT.decode(value)


@pytest.mark.parametrize("entry", [b"", b"\x92\x05", b"\x92\x05\x91\x91\xa4evil", b"\xc1"])
def test_a_batch_that_does_not_decode_is_malformed(entry: bytes) -> None:
    with pytest.raises(Malformed):
        commands.decode_batch(entry)
