"""A log file is not removed or truncated on the word of an index or identity that may be wrong."""

import errno
import os
import shutil
from contextlib import closing
from unittest import mock

import pytest

from cfs.core.errors import Refused
from cfs.core.levels import newest
from cfs.fs.disk.real import RealDirectory, RealFile
from cfs.fs.store import fragment_log, log_check

from .rig import Rig, delete, listing, make_put, store
from .test_index_faults import assert_holds, opened, work
from .test_large_disks import noise

LIVE = set(range(12))


@pytest.fixture
def path(tmp_path):
    """A closed disk with several log files, and without its index."""
    with closing(opened(tmp_path / "disk", newest())) as disk:
        for number in sorted(LIVE):
            store(disk, make_put(number, noise(number)))
        assert len(disk.log.numbers()) > 2
    shutil.rmtree(tmp_path / "disk/index")
    return tmp_path / "disk"


def test_a_log_file_that_was_absent_during_a_rebuild_is_indexed_when_it_returns(path):
    file, aside = path / "00000002.volume", path.with_name("aside")
    file.rename(aside)
    with closing(opened(path, newest())) as disk:
        work(disk)
        assert len(listing(disk)) < len(LIVE)
    aside.rename(file)
    with closing(opened(path, newest())) as disk:
        work(disk)
        assert_holds(disk, LIVE)


@pytest.mark.parametrize("fault", ["error", "garbage"])
@pytest.mark.parametrize("unreadable_bytes", [4096, 1 << 30], ids=["one record", "all"])
def test_a_log_file_that_could_not_be_read_is_kept(path, monkeypatch, fault, unreadable_bytes):
    real_read = fragment_log.FragmentLog.read

    def read(log, number, offset, length):
        data = real_read(log, number, offset, length)
        if number != 2 or offset >= unreadable_bytes:
            return data
        if fault == "error":
            raise OSError(errno.EIO, "a loose cable")
        return b"?" * len(data[: unreadable_bytes - offset]) + data[unreadable_bytes - offset :]

    with monkeypatch.context() as patch:
        patch.setattr(fragment_log.FragmentLog, "read", read)
        with closing(opened(path, newest())) as disk:
            indexed = {number for number, _ in listing(disk)}
            assert indexed < LIVE
            delete(disk, *indexed)
            work(disk)
            assert disk.log.numbers()[:-1] == [2]
    with closing(opened(path, newest())) as disk:
        work(disk)
        assert_holds(disk, LIVE - indexed)
        delete(disk, *LIVE)
        work(disk)
        assert disk.log.numbers() == [disk.log.active]


def test_emptied_log_files_are_removed_after_a_rebuild_too(path):
    with closing(opened(path, newest())) as disk:
        delete(disk, *LIVE)
        disk.rebuild()
        work(disk)
        assert disk.log.numbers() == [disk.log.active]


def test_a_disk_with_the_identity_of_another_is_refused_unchanged():
    rig = Rig()
    disk = rig.open()
    store(disk, *(make_put(number, noise(number)) for number in LIVE))
    rig.crash()
    with (
        mock.patch(f"{Rig.__module__}.DISK_ID", b"another-disk-id!"),
        pytest.raises(Refused, match="does not match its cfs-disk"),
    ):
        rig.open()
    assert_holds(rig.open(), LIVE)


def test_a_disk_whose_few_records_are_damaged_is_still_used():
    rig = Rig()
    disk = rig.open()
    store(disk, *(make_put(number, b"x") for number in range(log_check._TORN_MAX)))
    entries = [entry for _, _, entry in disk.after(b"", 0, 10)]
    rig.crash()
    for entry in entries:
        rig.directory.flip("00000001.volume", entry.offset + 20)
    assert rig.open().counts().lost_ms


@pytest.mark.parametrize("name", ["20240101.volume", "202401011200.volume", "000000099.volume"])
def test_another_programs_file_with_a_similar_name_is_left_alone(path, name):
    (foreign := path / name).write_bytes(b"a report\n" * 30_000)
    with closing(opened(path, newest())) as disk:
        store(disk, make_put(12, noise(12)))
        work(disk)
        assert_holds(disk, {*LIVE, 12})
        assert not disk.current_warnings()
    assert foreign.read_bytes() == b"a report\n" * 30_000


def test_another_programs_file_that_cannot_be_opened_leaves_the_disk_in_use(path, monkeypatch):
    (path / "20240101.volume").write_bytes(b"a report")
    open_file = RealDirectory.open

    def refusing(directory, name, **options):
        if name == "20240101.volume":
            raise PermissionError(errno.EACCES, "Permission denied")
        return open_file(directory, name, **options)

    monkeypatch.setattr(RealDirectory, "open", refusing)
    with closing(opened(path, newest())) as disk:
        assert_holds(disk, set(LIVE))


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_another_users_empty_file_is_left_alone(path):
    (foreign := path / "20240101.volume").touch()
    os.chown(foreign, 1234, 1234)
    with closing(opened(path, newest())) as disk:
        assert 20240101 not in disk.log


@pytest.mark.parametrize("has_record", [False, True])
def test_only_the_ends_of_a_large_file_are_read(path, monkeypatch, has_record):
    monkeypatch.setattr(fragment_log, "_END_BYTES", 1 << 16)
    (large := path / "20240101.volume").write_bytes(b"a report" * 500 * 1024)
    with closing(opened(path, newest())) as disk:
        disk_id = disk.log.disk_id
    if has_record:  # an earlier release has appended to it
        with large.open("r+b") as file:
            file.truncate(0)
            with closing(opened(path, newest())) as disk:
                store(disk, *(make_put(n, bytes([n]) * 8000) for n in range(20, 60)))
            file.write(b"a report" * 25 * 1024)
    lengths, pread = [], RealFile.pread
    monkeypatch.setattr(RealFile, "pread", lambda f, at, n: lengths.append(n) or pread(f, at, n))
    with (
        closing(RealDirectory(path)) as files,
        closing(fragment_log.FragmentLog(files, disk_id)) as log,
    ):
        assert (20240101 in log) == has_record
    assert sum(lengths) < 3 << 16


def test_a_file_with_a_distant_number_and_a_damaged_start_stays_in_the_log(path):
    (distant := path / "20240101.volume").touch()
    with closing(opened(path, newest())) as disk:
        store(disk, make_put(12, b"first"), make_put(13, b"second"))
    with distant.open("r+b") as file:
        file.write(b"?" * 4096)
    with closing(opened(path, newest())) as disk:
        assert disk.log.active == 20240101
        assert (13, 0) in listing(disk)
