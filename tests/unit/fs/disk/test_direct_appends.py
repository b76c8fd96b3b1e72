"""Tests that large appends store the same bytes with and without O_DIRECT."""

import errno
import os
import random

import pytest

from cfs.fs.disk.real import RealFile

DATA = random.Random(1).randbytes(5 << 20)
PWRITE = os.pwrite


def refuse(*_):
    raise OSError(errno.EINVAL, "unsupported alignment")


def write_short(descriptor, data, offset):
    return PWRITE(descriptor, data[:4096], offset)


@pytest.mark.parametrize("pwrite", [PWRITE, refuse, write_short])
@pytest.mark.parametrize("start", [0, 100, 4096])
def test_direct_and_buffered_appends_mix(tmp_path, monkeypatch, pwrite, start):
    monkeypatch.setattr(os, "pwrite", pwrite)
    file = RealFile(os.open(tmp_path / "volume", os.O_CREAT | os.O_RDWR))
    file.append([b"a" * start])
    assert file.append([DATA[:77], b"", memoryview(DATA)[77:-5], bytearray(DATA[-5:])]) == start
    file.append([b"end"])
    assert file.pread(0, 6 << 20) == b"a" * start + DATA + b"end"
    file.close()
