"""The contract suite for all disk implementations, and in-memory fault injection."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from cfs.core.errors import Refused
from cfs.core.raft.message import EntryKind, LogEntry
from cfs.fs.disk.memory import BLOCK, MemoryDirectory, MemoryStateFile
from cfs.fs.disk.port import Directory, File
from cfs.fs.disk.real import IOV_MAX, RealDirectory, RealFile
from cfs.fs.disk.whole import RealStateFile, StateFile
from cfs.fs.meta.log.wal import LogFailed, Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from tests.power_failure import needs_loop


@pytest.fixture(params=["real", "memory"])
def directory(request, tmp_path: Path):
    instance = RealDirectory(tmp_path / "a" / "b") if request.param == "real" else MemoryDirectory()
    yield instance
    instance.close()


def test_implementations_match_the_port(tmp_path: Path):
    real: Directory = RealDirectory(tmp_path)
    memory: Directory = MemoryDirectory()
    files: list[File] = [real.open("x", create=True), memory.open("x", create=True)]
    assert [f.size() for f in files] == [0, 0]


def test_append_gives_the_offset_and_reads_back(directory):
    file = directory.open("log", create=True)
    assert file.append([b"abc", memoryview(b"defg")]) == 0
    assert file.append([b"hi"]) == 7
    assert file.append([]) == 9
    assert file.pread(2, 4) == b"cdef"
    assert file.pread(7, 100) == b"hi"
    assert file.pread(9, 1) == b""
    assert file.size() == 9
    again = directory.open("log")
    assert again.append([b"!"]) == 9
    assert file.pread(8, 2) == b"i!"


def test_writing_over_zeroes_may_reach_beyond_them(directory: Directory) -> None:
    file = directory.open("log", create=True)
    file.append([b"ab", bytes(4)])
    file.write_at(2, [b"c", memoryview(b"d")])
    assert file.pread(0, 99) == b"abcd\0\0"
    file.write_at(4, [b"efg"])
    assert file.append([b"h"]) == 7
    file.sync()
    assert file.read_stored(0, 99) == b"abcdefgh"


def test_append_takes_more_parts_than_one_writev(directory):
    file = directory.open("log", create=True)
    parts = [bytes([n % 251]) * (n % 7) for n in range(2 * IOV_MAX + 3)]
    file.append(parts)
    assert file.pread(0, 1 << 20) == b"".join(parts)


def test_a_missing_file_is_an_error(directory):
    for call in (directory.open, directory.remove):
        with pytest.raises(FileNotFoundError):
            call("none")
    with pytest.raises(FileNotFoundError):
        directory.rename("none", "other")


def test_names_remove_rename_replace(directory):
    for name in ("b", "a", "c"):
        file = directory.open(name, create=True)
        file.append([name.encode()])
        file.close()
    assert directory.names() == ["a", "b", "c"]
    directory.rename("a", "b")
    directory.remove("c")
    directory.sync()
    assert directory.names() == ["b"]
    assert directory.open("b").pread(0, 9) == b"a"


def test_write_whole_replaces(directory):
    directory.write_whole("id", b"one")
    directory.write_whole("id", b"number two")
    assert directory.names() == ["id"]
    assert directory.open("id").pread(0, 99) == b"number two"


@pytest.mark.parametrize("kind", ["real", "memory"])
def test_a_state_file_is_missing_until_written_and_then_replaced_whole(kind: str, tmp_path: Path):
    file: StateFile = (
        RealStateFile(tmp_path / "id")
        if kind == "real"
        else MemoryStateFile(MemoryDirectory(), "id")
    )
    assert file.read() is None
    for data in (b"a long one", b"short", b""):
        file.write(data)
        assert file.read() == data


def test_truncate_cuts_and_appends_follow(directory):
    file = directory.open("log", create=True)
    file.append([b"0123456789"])
    file.truncate(4)
    assert file.size() == 4
    assert file.append([b"x"]) == 4
    assert file.pread(0, 10) == b"0123x"


def test_punch_frees_whole_blocks_and_reads_zeroes(directory):
    file = directory.open("log", create=True)
    file.append([b"\xff" * (10 * BLOCK)])
    file.sync()
    before = file.allocated()
    file.punch(BLOCK - 1, 3 * BLOCK + 2)
    assert file.size() == 10 * BLOCK
    assert file.pread(0, 10 * BLOCK) == (
        b"\xff" * (BLOCK - 1) + bytes(3 * BLOCK + 2) + b"\xff" * (6 * BLOCK - 1)
    )
    file.sync()
    assert before - file.allocated() == 3 * BLOCK
    file.punch(0, 100 * BLOCK)
    file.sync()
    assert file.size() == 10 * BLOCK
    assert file.allocated() == 0


def test_usage_is_sane(directory):
    total, free = directory.usage()
    assert 0 < free <= total


def test_blocks_reserved_for_root_are_neither_used_nor_capacity(tmp_path, monkeypatch):
    """Of 1,000 blocks, 100 are used and 600 reserved, so `df` shows 25 %."""
    info = os.statvfs_result((BLOCK, BLOCK, 1000, 900, 300, 0, 0, 0, 0, 255))
    with contextlib.closing(RealDirectory(tmp_path)) as directory:
        monkeypatch.setattr(os, "fstatvfs", lambda _: info)
        assert directory.usage() == (400 * BLOCK, 300 * BLOCK)


def test_closing_twice_is_harmless(directory):
    file = directory.open("log", create=True)
    file.close()
    file.close()
    with pytest.raises(OSError):
        file.size()


def test_real_directory_is_locked_for_one_process(tmp_path: Path):
    first = RealDirectory(tmp_path)
    script = (
        "import sys\nfrom cfs.fs.disk.real import RealDirectory\n"
        "from cfs.core.errors import Refused\n"
        "try: RealDirectory(sys.argv[1])\n"
        "except Refused as error: print(error)\n"
    )
    command = [sys.executable, "-c", script, str(tmp_path)]
    root = Path(__file__).parents[2]
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=30, check=True, cwd=root
    )
    assert "in use by another process" in result.stdout
    with pytest.raises(Refused):
        RealDirectory(tmp_path)
    first.close()
    RealDirectory(tmp_path).close()


def test_real_directory_removes_unfinished_files_and_hides_directories(tmp_path: Path):
    (tmp_path / ".cfs-tmp-id").write_bytes(b"half")
    (tmp_path / "index").mkdir()
    directory = RealDirectory(tmp_path)
    assert directory.names() == []
    assert not (tmp_path / ".cfs-tmp-id").exists()


def test_real_append_continues_after_short_writes(tmp_path: Path, monkeypatch):
    file = RealDirectory(tmp_path).open("log", create=True)
    assert isinstance(file, RealFile)
    whole = os.writev

    def short(descriptor, parts):
        joined = b"".join(parts)
        return whole(descriptor, [joined[: max(1, len(joined) // 2)]])

    monkeypatch.setattr(os, "writev", short)
    file.append([b"abc", b"", b"defghij", memoryview(b"klm")])
    assert file.pread(0, 99) == b"abcdefghijklm"


def test_real_files_read_cached_data_without_blocking(tmp_path: Path):
    file = RealDirectory(tmp_path).open("log", create=True)
    file.append([b"x" * 9000])
    file.sync()
    assert file.pread_now(5, 100) == b"x" * 100
    assert file.pread_now(8990, 100) is None
    file.forget(0, 9000)
    assert file.pread_now(5, 100) in (None, b"x" * 100)
    assert file.pread(5, 100) == b"x" * 100


# --- sync failures, as Linux reports them


class FailingDisk:
    """An ext4 on a sparse loop device, whose write-back can fail with EIO or ENOSPC."""

    def __init__(self, path: Path) -> None:
        self._below, self._disk = path / "below", path / "disk"
        self._filling = self._below / "filling"
        self._mounted: list[Path] = []
        self._loop = ""
        for directory in (self._below, self._disk):
            directory.mkdir()

    def __enter__(self) -> RealDirectory:
        try:
            self._make()
        except BaseException:
            self.__exit__()
            raise
        return self.directory

    def _make(self) -> None:
        self._mount("-t", "tmpfs", "-o", "size=40m", "tmpfs", self._below)
        image = self._below / "image"
        _run("truncate", "-s", "32M", image)
        _run("mkfs.ext4", "-q", image)
        _run("fallocate", "-l", "32M", image)
        self._loop = _run("losetup", "--find", "--show", image)
        self._mount(self._loop, self._disk)
        _run("fstrim", self._disk)  # only free blocks lose their backing, so ext4 keeps working
        self.directory = RealDirectory(self._disk / "files")

    def fail(self) -> None:
        """Fill the backing file system, so that write-back fails."""
        with self._filling.open("wb", buffering=0) as file, contextlib.suppress(OSError):
            while file.write(bytes(1 << 16)):
                pass

    def heal(self) -> None:
        """End an injected disk-full fault by freeing space in a loop device's backing store."""
        self._filling.unlink()

    def __exit__(self, *_: object) -> None:
        if hasattr(self, "directory"):
            self.directory.close()
        for path in reversed(self._mounted):
            if path == self._below and self._loop:
                _run("losetup", "-d", self._loop)
            _run("umount", "--lazy", path)  # a test that fails leaves files open

    def _mount(self, *words: object) -> None:
        _run("mount", *words)
        self._mounted.append(Path(str(words[-1])))


class FailingMemory:
    """An in-memory directory whose syncs can be made to fail."""

    def __init__(self, _path: Path) -> None:
        self.directory = MemoryDirectory()

    def __enter__(self) -> MemoryDirectory:
        return self.directory

    def fail(self) -> None:
        self.directory.fail_sync()

    def heal(self) -> None:
        self.directory.heal()

    def __exit__(self, *_: object) -> None:
        pass


def _run(*words: object) -> str:
    done = subprocess.run(list(map(str, words)), capture_output=True, text=True, check=True)
    return done.stdout.strip()


@pytest.fixture(params=[pytest.param(FailingDisk, marks=needs_loop), FailingMemory])
def failing(request, tmp_path: Path):
    disk = request.param(tmp_path)
    with disk:
        yield disk


def test_a_failed_sync_is_reported_once_and_leaves_unwritten_data_in_the_cache(failing):
    directory = failing.directory
    file = directory.open("log", create=True)
    safe, lost = b"a" * 5000, b"b" * (1 << 20)
    file.append([safe])
    file.sync()
    directory.sync()
    file.append([lost])
    failing.fail()
    with pytest.raises(OSError, match=r"Input/output|No space"):
        file.sync()
    failing.heal()
    file.sync()  # the error is not reported again
    assert file.pread(0, 1 << 21) == safe + lost
    again = directory.open("log")
    assert again.pread(0, 1 << 21) == safe + lost
    try:
        stored = again.read_stored(0, 1 << 21)
    except OSError as error:  # see the port
        if error.errno != errno.EIO:
            raise
    else:
        assert stored[: len(safe)] == safe
        assert stored != safe + lost
    again.truncate(len(safe))
    assert again.read_stored(0, 1 << 21) == safe
    again.append([b"c" * 7000])
    again.sync()
    assert again.read_stored(4999, 9000) == b"a" + b"c" * 7000
    file.close()
    again.close()


def test_a_log_acknowledges_nothing_on_top_of_a_failed_sync(failing):
    def entries(first: int, count: int, size: int) -> Record:
        batch = (
            LogEntry(i, 1, EntryKind.COMMAND, bytes(size)) for i in range(first, first + count)
        )
        return Record(Kind.ENTRIES, 1, tuple(batch))

    def last(log: Wal) -> int:
        return log.replayed[1].entries[-1].index

    log = Wal(failing.directory)
    log.write([entries(1, 3, 1000)])
    failing.fail()
    with pytest.raises(LogFailed):
        log.write([entries(4, 50, 20_000)])
    failing.heal()
    log.close()
    again = Wal(failing.directory)  # the process is a new one, the page cache is not
    assert last(again) == 3
    again.write([entries(4, 2, 1000)])
    again.close()
    file = failing.directory.open("wal-0000000000000001")
    stored = MemoryDirectory()
    stored.write_whole("wal-0000000000000001", file.read_stored(0, 1 << 24))
    file.close()
    assert last(Wal(stored)) == 5


# --- the memory twin's faults ------------------------------------------------------------------


def test_crash_loses_unsynced_bytes_and_names():
    directory = MemoryDirectory()
    kept = directory.open("kept", create=True)
    kept.append([b"safe"])
    kept.sync()
    directory.sync()
    kept.append([b"lost"])
    kept.truncate(2)
    nameless = directory.open("nameless", create=True)
    nameless.append([b"x"])
    nameless.sync()
    directory.crash()
    assert directory.names() == ["kept"]
    assert directory.open("kept").pread(0, 99) == b"safe"
    with pytest.raises(OSError):
        kept.size()


def test_crash_brings_back_a_name_whose_removal_was_not_synced():
    directory = MemoryDirectory()
    directory.write_whole("id", b"one")
    directory.remove("id")
    directory.crash()
    assert directory.open("id").pread(0, 9) == b"one"


def test_torn_crashes_keep_synced_bytes_and_differ():
    lengths = set()
    for seed in range(50):
        directory = MemoryDirectory()
        file = directory.open("log", create=True)
        file.append([b"safe"])
        file.sync()
        directory.sync()
        file.append([b"a" * 9000])
        directory.crash(random.Random(seed).randrange)
        data = directory.open("log").pread(0, 99999)
        assert data[:4] == b"safe"
        assert set(data[4:]) <= set(b"a\0")
        lengths.add(len(data))
    assert len(lengths) > 10


def test_fail_raises_once_or_for_ever():
    directory = MemoryDirectory()
    file = directory.open("log", create=True)
    directory.fail(2, errno.EIO)
    file.append([b"x"])
    with pytest.raises(OSError, match="Input/output") as caught:
        file.sync()
    assert caught.value.errno == errno.EIO
    file.sync()
    directory.fail(1, errno.EIO, for_ever=True)
    for _ in range(3):
        with pytest.raises(OSError):
            file.sync()
    directory.heal()
    file.sync()


def test_a_full_directory_takes_what_fits_then_raises():
    directory = MemoryDirectory(capacity=3 * BLOCK)
    file = directory.open("log", create=True)
    file.append([b"x" * 2 * BLOCK])
    with pytest.raises(OSError) as caught:
        file.append([b"y" * 2 * BLOCK])
    assert caught.value.errno == errno.ENOSPC
    assert file.size() == 3 * BLOCK
    assert directory.usage() == (3 * BLOCK, 0)
    file.truncate(2 * BLOCK)
    file.punch(0, BLOCK)
    assert directory.usage() == (3 * BLOCK, 2 * BLOCK)


def test_data_lost_by_a_failed_sync_is_readable_until_evicted():
    for end in ("forget", "crash"):
        directory = MemoryDirectory()
        directory.write_whole("log", b"safe")
        file = directory.open("log")
        file.append([b"lost"])
        directory.fail(1, errno.EIO)
        with pytest.raises(OSError):
            file.sync()
        file.append([b"more"])
        file.sync()
        assert file.pread(0, 99) == b"safelostmore"
        if end == "crash":
            directory.crash()
        else:
            file.forget(0, 0)
        assert directory.open("log").pread(0, 99) == b"safe\0\0\0\0more"


def test_flip_damages_one_bit_permanently():
    directory = MemoryDirectory()
    directory.write_whole("id", b"\0\0")
    directory.flip("id", 1, 0x80)
    directory.crash()
    assert directory.open("id").pread(0, 2) == b"\0\x80"


def test_revert_restores_the_durable_files_of_an_image_any_number_of_times():
    directory = MemoryDirectory()
    directory.write_whole("log", b"safe")
    file = directory.open("log")
    file.append([b"unsynced"])
    directory.open("nameless", create=True)
    image = directory.image()
    assert file.pread(0, 99) == b"safeunsynced"
    for disk in (directory, directory, MemoryDirectory()):
        disk.write_whole("later", b"x")
        disk.revert(image)
        assert disk.names() == ["log"]
        reverted = disk.open("log")
        assert reverted.pread(0, 99) == b"safe"
        reverted.append([b"more"])
        reverted.sync()
    with pytest.raises(OSError):
        file.size()


def test_a_vanished_disk_fails_every_call_and_returns_with_its_synced_data():
    directory = MemoryDirectory()
    state = MemoryStateFile(directory, "log")
    state.write(b"safe")
    file = directory.open("log")
    file.append([b"lost"])
    directory.vanish()
    directory.crash()
    for call in (directory.names, directory.usage, file.sync, file.size, state.read):
        with pytest.raises(OSError, match="Input/output"):
            call()
    directory.reappear()
    assert state.read() == b"safe"
    with pytest.raises(OSError, match="Bad file descriptor"):
        file.size()
