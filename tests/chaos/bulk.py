"""Bulk workloads: trees of small files, and large files named after their digests.

All reads are verified: trees by the mount that wrote them, large files by any mount.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.chaos.work import Worker

FILES = 30
SMALL_BYTES_MAX = 12_000
LARGE_BYTES = 4 << 20
LARGE_KEPT = 8
REST_S = 2.0


def tree(worker: Worker) -> None:
    """Repeatedly create, rename, list, read and remove small files."""
    while True:
        worker.pause(REST_S)
        top = worker.base / "tree" / worker.word().decode()
        with worker.timed("mkdir"):
            top.mkdir()
        expected: dict[str, bytes] = {}
        for number in range(FILES):
            expected[f"{number}"] = data = worker.rng.randbytes(
                worker.rng.randrange(SMALL_BYTES_MAX)
            )
            with worker.timed("small file written"):
                (top / f"{number}").write_bytes(data)
        for number in range(0, FILES, 3):
            expected[f"new {number}"] = expected.pop(f"{number}")
            with worker.timed("renamed"):
                (top / f"{number}").rename(top / f"new {number}")
        with worker.timed("listed"):
            names = set(os.listdir(top))  # noqa: PTH208
        _verify(
            worker,
            names == set(expected),
            f"{top.name} has {sorted(names)}, not {sorted(expected)}",
        )
        for name, data in expected.items():
            with worker.timed("small file read"):
                actual = (top / name).read_bytes()
            _verify(
                worker, actual == data, f"{top.name}/{name}: wrong contents, {len(actual)} bytes"
            )
            with worker.timed("unlinked"):
                (top / name).unlink()
        top.rmdir()


def large(worker: Worker) -> None:
    """Repeatedly write a large file named after its digest, and verify a random one."""
    directory = worker.base / "large"
    while True:
        worker.pause(REST_S)
        half = worker.rng.randbytes(LARGE_BYTES // 2)
        data = half + worker.word().ljust(64, b".") * (LARGE_BYTES // 128)
        new = directory / f"new.{worker.word().decode()}"
        with worker.timed("4 MiB written, synced"), new.open("wb") as file:
            file.write(data)
            os.fsync(file.fileno())
        new.rename(directory / _digest(data))
        _check_one(worker, directory)


def _check_one(worker: Worker, directory: Path) -> None:
    names = sorted(p.name for p in directory.iterdir() if not p.name.startswith("new."))
    chosen = worker.rng.choice(names)
    with contextlib.suppress(FileNotFoundError):  # the other mount removed it
        with worker.timed("4 MiB read"):
            actual = (directory / chosen).read_bytes()
        assert _digest(actual) == chosen, f"large/{chosen}: wrong contents, {len(actual)} bytes"
    for name in worker.rng.sample(names, max(0, len(names) - LARGE_KEPT)):
        (directory / name).unlink(missing_ok=True)


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=16).hexdigest()


def _verify(worker: Worker, matches: bool, message: str) -> None:  # noqa: FBT001
    """Fail on a file digest mismatch, unless the mount daemon restarted and may have lost data."""
    if not matches and worker.client.life == worker.life:
        raise AssertionError(message)
    if not matches:
        raise OSError("the mount was restarted")
