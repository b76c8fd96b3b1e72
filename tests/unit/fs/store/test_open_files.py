"""Tests that a file is never closed, and its number never reused, while a thread works on it."""

import errno
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from cfs.fs.disk.real import RealDirectory
from cfs.fs.store import open_files
from cfs.fs.store.fragment_log import FragmentLog

from .rig import DISK_ID


def descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))  # noqa: PTH208


@pytest.mark.parametrize("call", ["pread", "fdatasync", "fstat", "ftruncate"])
def test_a_file_that_is_closed_during_a_call_keeps_its_number(tmp_path, monkeypatch, call):
    directory = RealDirectory(tmp_path)
    file, before = directory.open("mine", create=True), descriptors()
    system_call, targets = getattr(os, call), []

    def overtaken(descriptor, *arguments):
        file.close()
        other = directory.open("other", create=True)
        targets.append(os.readlink(f"/proc/self/fd/{descriptor}"))  # noqa: PTH115
        other.close()
        return system_call(descriptor, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(os, call, overtaken)
        {
            "pread": lambda: file.pread(0, 1),
            "fdatasync": file.sync,
            "fstat": file.size,
            "ftruncate": lambda: file.truncate(0),
        }[call]()
    assert targets == [str(tmp_path / "mine")]
    assert descriptors() == before - 1
    with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
        file.size()
    directory.close()


def test_threads_share_more_files_than_may_be_open(tmp_path, monkeypatch):
    monkeypatch.setattr(open_files, "OPEN_FILES_MAX", 2)
    numbers = range(1, 13)
    for number in numbers:  # only its own block of each file must survive
        (tmp_path / f"{number:08d}.volume").write_bytes(bytes([number]) * 4096 * 13)
    directory = RealDirectory(tmp_path)
    before = descriptors()
    log, start = FragmentLog(directory, DISK_ID), threading.Barrier(6)

    def work(seed):
        chance = random.Random(seed)
        start.wait()
        for number in chance.choices(numbers, k=150):
            log.punch(number, 4096 * chance.choice([n for n in numbers if n != number]), 4096)
            assert log.read(number, 4096 * number, 4096) == bytes([number]) * 4096
            assert log.read_now(number, 4096 * number, 1) in (None, bytes([number]))
            assert log.size(number) == 4096 * 13

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(work, range(6)))
    assert descriptors() <= before + 2
    log.close()
    assert descriptors() == before
    directory.close()
