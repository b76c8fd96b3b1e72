"""Several processes change one sparse file at once, and each checks its own bytes after every step.

    python -m tests.system.sharers DIRECTORY --seed N --steps N

Each process owns one slot in every shared page, and one large region. It writes them with pwrite(2)
and through a mapping, and reads them back in every way that Linux offers. So the final content
depends only on the seed. The program prints its digest, which must equal that on a local disk.
"""

from __future__ import annotations

import argparse
import errno
import hashlib
import mmap
import multiprocessing
import os
import random
from pathlib import Path

PROCESSES = 3
PAGE = mmap.PAGESIZE
SHARED_PAGES = 8
SLOT = PAGE // PROCESSES
REGION = 6 << 20
SIZE = SHARED_PAGES * PAGE + PROCESSES * REGION
LENGTHS = (100, PAGE, PAGE, 3 * PAGE, 20_000, 20_000)
STREAM = 4 << 20
"""Long enough for the native engine to take over."""
STEPS = {
    "write_slot": 30,
    "store_slot": 20,
    "write_pages": 30,
    "store_pages": 10,
    "drop_pages": 10,
    "copy_sparsely": 2,
    "stream": 1,
}


class Sharer:
    def __init__(self, path: Path, number: int, seed: int) -> None:
        self.random = random.Random(f"{seed} {number}")
        self.number = number
        self.fd = os.open(path, os.O_RDWR)
        self.view = mmap.mmap(self.fd, SIZE)
        self.model = bytearray(SIZE)
        self.region = SHARED_PAGES * PAGE + number * REGION

    def run(self, steps: int) -> None:
        for name in self.random.choices(list(STEPS), list(STEPS.values()), k=steps):
            getattr(self, name)()
            for page in range(SHARED_PAGES):
                self.check(name, page * PAGE + self.number * SLOT, SLOT)
        self.copy_sparsely()
        self.check("the end", self.region, REGION)
        self.view.flush()

    def slot(self) -> tuple[int, int]:
        return self.random.randrange(SHARED_PAGES) * PAGE + self.number * SLOT, SLOT

    def pages(self, count: int) -> tuple[int, int]:
        return self.region + self.random.randrange(count) * PAGE, self.random.choice(LENGTHS)

    def write_slot(self) -> None:
        self.change(*self.slot(), mapped=False)

    def store_slot(self) -> None:
        self.change(*self.slot(), mapped=True)

    def write_pages(self) -> None:
        self.change(*self.pages(16), mapped=False)

    def store_pages(self) -> None:
        self.change(*self.pages(REGION // PAGE - 8), mapped=True)

    def stream(self) -> None:
        self.change(self.region, STREAM, mapped=False)

    def drop_pages(self) -> None:
        self.view.madvise(mmap.MADV_DONTNEED)
        os.posix_fadvise(self.fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def change(self, offset: int, length: int, *, mapped: bool) -> None:
        data = self.model[offset : offset + length] = self.random.randbytes(length)
        if mapped:
            self.view[offset : offset + length] = data
        else:
            assert os.pwrite(self.fd, data, offset) == length
        self.check("a store" if mapped else "a write", offset, length)

    def check(self, after: str, offset: int, length: int) -> None:
        expected = self.model[offset : offset + length]
        is_mapped = self.view[offset : offset + length] == expected
        assert is_mapped, f"after {after}, the mapping is wrong in {length} bytes at {offset}"
        if self.random.random() < 0.1:
            is_read = os.pread(self.fd, length, offset) == expected
            assert is_read, f"after {after}, pread is wrong in {length} bytes at {offset}"

    def copy_sparsely(self) -> None:
        """Check what cp(1) and tar(1) rely on: every hole has only zeroes."""
        at, stop = self.region, self.region + REGION
        assert os.fstat(self.fd).st_blocks or not any(self.model)
        while at < stop:
            hole = os.lseek(self.fd, at, os.SEEK_HOLE)
            try:
                at = os.lseek(self.fd, hole, os.SEEK_DATA)
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise
                at = SIZE
            assert self.model.count(0, hole, at) == at - hole, f"data in the hole at {hole}"


def share(path: Path, number: int, seed: int, steps: int) -> None:
    Sharer(path, number, seed).run(steps)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("directory", type=Path)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True)
    options = parser.parse_args()
    path = options.directory / "shared"
    with path.open("wb") as file:
        file.truncate(SIZE)
    with multiprocessing.get_context("fork").Pool(PROCESSES) as pool:
        work = [(path, number, options.seed, options.steps) for number in range(PROCESSES)]
        pool.starmap_async(share, work).get(timeout=3000)
    print(hashlib.sha256(path.read_bytes()).hexdigest())


if __name__ == "__main__":
    main()
