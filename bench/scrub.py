"""Measures the scrub of an idle storage node with modelled hard disks, and prints a Markdown table.

    python -m bench.scrub DIRECTORY [--disks 1 4 20] [--kib 1024 64] [--mib 128]

The logs, indexes, threads and scrubber are real. Each disk has one head, which reads 200 MB a
second and takes 10 ms to reach any position but the next. A real disk delivers a direct read
without the CPU, so the model copies nothing either: it hands out mapped pages of the file. The last
column has the CPU time of the same scrub without the model, on the disk that holds DIRECTORY, which
includes the kernel's part. The fragments have random ids.
"""

import argparse
import mmap
import os
import random
import shutil
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import trio

from cfs.core.api.methods import STORE_VERIFY
from cfs.core.api.scrub import VerifyFragments
from cfs.core.levels import newest
from cfs.fs.disk.real import RealDirectory, RealFile
from cfs.fs.node import malloc
from cfs.fs.store.committer import Committer
from cfs.fs.store.engine import Disk
from cfs.fs.store.index_files import IndexFiles
from cfs.fs.store.jobs import Put
from cfs.fs.store.scrubber import Scrubber
from cfs.net.system import SystemClock, TrioThreads

BYTES_PER_S = 200e6
SEEK_S = 0.01
ROUNDS = 2


class Head:
    """The mechanics of one hard disk."""

    def __init__(self):
        self.lock, self.at, self.seeks = threading.Lock(), None, 0
        self.is_modelled, self.free_at = True, 0.0

    def move(self, file, offset, length):
        """Queue a read, and wait for its end. The disk goes on to the next without the CPU."""
        with self.lock:
            moves = self.at != (file, offset)
            seconds = SEEK_S * moves + length / BYTES_PER_S
            done = self.free_at = max(self.free_at, time.monotonic()) + seconds
            self.at, self.seeks = (file, offset + length), self.seeks + moves
        time.sleep(max(0.0, done - time.monotonic()))


class HardFile(RealFile):
    def __init__(self, descriptor, head):
        super().__init__(descriptor)
        self._number, self._head, self._pages = descriptor, head, None

    def read_direct(self, offset, length):
        if not self._head.is_modelled:
            return super().read_direct(offset, length)
        if self._pages is None:
            self._pages = memoryview(mmap.mmap(self._number, 0, prot=mmap.PROT_READ))
        self._head.move(self, offset, length)
        return self._pages[offset : offset + length]


class HardDirectory(RealDirectory):
    def __init__(self, path):
        super().__init__(path)
        self.head = Head()

    def open(self, name, *, create=False):
        return HardFile(os.open(self.path / name, os.O_RDWR | os.O_CREAT * create), self.head)


def filled_disk(path, number, fragment_bytes, total_bytes):
    path /= str(number)
    files = IndexFiles(path / "index", None)
    directory = HardDirectory(path)
    disk = Disk(
        name=path.name,
        disk_id=number.to_bytes(16, "big"),
        directory=directory,
        open_store=files.open_fragments,
        files=files,
        level=newest(),
        clock=SystemClock(),
    )
    disk.head = directory.head
    rng = random.Random(number)
    sizes = {"segment_length": 2 * fragment_bytes, "raw_bytes": 0, "sealed_bytes": 0}
    common = {"index": 0, "data": 2, "parity": 1, "repair": False, **sizes}
    payload = rng.randbytes(fragment_bytes)
    count = total_bytes // fragment_bytes
    puts = [Put(segment=rng.randbytes(16), payload=payload, **common) for _ in range(count)]
    disk.commit(puts, ())
    assert not any(put.error for put in puts)
    disk.checkpoint()
    return disk


async def scrub(disks, count=ROUNDS + 1):
    """Return the bytes, seconds and CPU seconds of the fastest of several scrubs."""
    committers = [Committer(disk, TrioThreads()) for disk in disks]
    scrubber = Scrubber(
        committers=lambda: committers,
        peers=None,
        reporter=SimpleNamespace(run=trio.sleep_forever),
        threads=TrioThreads(),
        clock=SystemClock(),
    )
    rounds = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(scrubber.run)
        await trio.sleep(1)
        for _ in range(count):  # the first fills the page cache
            began, cpu, size = time.monotonic(), time.process_time(), 0
            request, end = VerifyFragments(bytes_max=1 << 40), False
            while not end:
                reply = await scrubber.handlers[STORE_VERIFY](None, request, b"")
                assert not reply.findings
                request = VerifyFragments(after=reply.last, bytes_max=1 << 40)
                size, end = size + reply.bytes_read, reply.end
            rounds.append((size, time.monotonic() - began, time.process_time() - cpu))
        nursery.cancel_scope.cancel()
    return min(rounds[-ROUNDS:], key=lambda result: result[1])


def measure(disks):
    """Return the figures of one row of the table."""
    for disk in disks:
        disk.head.seeks, disk.head.is_modelled = 0, True
    size, seconds, cpu = trio.run(scrub, disks)
    for disk in disks:
        disk.head.is_modelled = False
    _, _, real_cpu = trio.run(scrub, disks, 1)
    seeks = sum(disk.head.seeks for disk in disks) / (ROUNDS + 1)
    share = size / seconds / (len(disks) * BYTES_PER_S)
    return (
        f"{size / seconds / 1e6:.0f} | {100 * share:.0f} % | {seeks / size * 1e9:.0f} "
        f"| {cpu / size * 1e9:.2f} | {real_cpu / size * 1e9:.2f}"
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=Path)
    parser.add_argument("--disks", type=int, nargs="+", default=[1, 4, 20])
    parser.add_argument("--kib", type=int, nargs="+", default=[1024, 64], help="fragment sizes")
    parser.add_argument("--mib", type=int, default=128, help="data on each disk")
    options = parser.parse_args()
    malloc.keep_freed(malloc.DATA)  # as a storage node does
    print(
        "| Disks | Fragments | MB/s | Of the sequential rate | Seeks per GB | CPU s per GB "
        "| With real reads |\n|---|---|---|---|---|---|---|"
    )
    for kib in options.kib:
        top = options.directory / f"scrub{kib}"
        top.mkdir(parents=True)
        disks = []
        try:
            for count in sorted(options.disks):
                while len(disks) < count:
                    disks.append(filled_disk(top, len(disks), kib << 10, options.mib << 20))
                print(f"| {count} | {kib} KiB | {measure(disks)} |", flush=True)
        finally:
            for disk in disks:
                disk.close()
            shutil.rmtree(top)


if __name__ == "__main__":
    main()
