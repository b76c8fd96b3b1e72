"""The bit layout of inode numbers, on which clients, programs and backups depend."""

from cfs.core.ids import SERIAL_MAX, ShardId, SiteId, make_ino, segment_before, serial_of, shard_of


def test_an_inode_number_names_its_shard():
    ino = make_ino(SiteId(3), ShardId(17), SERIAL_MAX)
    assert (shard_of(ino), serial_of(ino)) == (17, SERIAL_MAX)
    assert ino < 1 << 63


def test_a_cluster_of_one_shard_has_numbers_for_32_bit_programs():
    assert make_ino(SiteId(0), ShardId(0), (1 << 32) - 1) < 1 << 32


def test_every_segment_has_a_cursor_before_it():
    assert segment_before(b"\1" + bytes(15)) == b"\0" + b"\xff" * 15
    assert segment_before(bytes(16)) == b""
