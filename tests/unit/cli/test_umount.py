"""`cfs umount` distinguishes a briefly busy mount from one that is in use."""

import errno
import os
from pathlib import Path

import pytest

from cfs.cli.commands import umount
from cfs.core.errors import Refused


def busy(monkeypatch: pytest.MonkeyPatch, times: float) -> list[str]:
    """Make the first `times` unmount attempts fail with EBUSY; return the list of attempts."""
    tried: list[str] = []

    def detach(point: str, *, lazily: bool) -> None:
        tried.append(point)
        if len(tried) <= times:
            raise OSError(errno.EBUSY, os.strerror(errno.EBUSY), point)

    monkeypatch.setattr(umount, "detach", detach)
    return tried


def test_a_mount_that_is_busy_for_a_moment_is_unmounted(monkeypatch: pytest.MonkeyPatch) -> None:
    tried = busy(monkeypatch, 1)
    monkeypatch.setattr(umount, "BUSY_S", 60.0)
    umount._detach(Path("mnt"), Path("/mnt"))
    assert tried == ["/mnt", "/mnt"]


def test_a_mount_in_use_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    busy(monkeypatch, float("inf"))
    monkeypatch.setattr(umount, "BUSY_S", 0.1)
    with pytest.raises(Refused, match="fuser -vm mnt"):
        umount._detach(Path("mnt"), Path("/mnt"))
