"""Measures a storage node on large hard disks, and prints Markdown tables. It needs root.

    python -m bench.disks DIRECTORY [size] [stream] [start] [repair] [--gib 32] [--disks 20]

    size    builds the real index of `--gib` of data, for several profiles
    stream  writes to a disk with such an index, whose dedupe table is cached, uncached or on an SSD
    start   opens disks with the log files and the filter of 20 TB, after a stop and after a crash
    repair  rebuilds a lost node from two others, and counts the work of their disks

The disks are real ext4 file systems on modelled devices (`bench.hard_disk`). The node's code runs
in this process, without a network. *Disk time* is that of the model: a busy machine cannot stretch
it, as it does the elapsed time.
"""

import argparse
import math
import os
import random
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import trio

from bench.cluster_map import map_of
from bench.disk_repair import measure_repair
from bench.hard_disk import HardDisks, mounted, new_image, run
from cfs.core.api.cluster import Profile
from cfs.core.api.store import ChunkRef, FindChunks, PublishChunks, PutFragment
from cfs.core.ids import make_segment_id
from cfs.core.levels import newest
from cfs.fs.node import malloc
from cfs.fs.store import presence
from cfs.fs.store.engine import Disk
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.identity import identify
from cfs.fs.store.jobs import Put
from cfs.fs.store.layout import lock_disk, path_of
from cfs.fs.store.service import StorageService
from cfs.net.system import SystemClock, SystemEntropy, TrioThreads

GIB, SEGMENT_BYTES = 1 << 30, 4 << 20
CHUNKS = 27
"""The chunks of a segment, at their mean size."""
WRITERS = 8
SETTLING_S = 4
"""A stream is measured after this time, in which it spends the seeks that an idle disk saves up."""
FULL_FILES = 20 * 10**12 // GIB
CLUSTER = bytes(16)
PARTS = ("size", "stream", "start", "repair")


def open_disk(path):
    handle = lock_disk(path)
    disk_id = identify(
        handle.directory, name="d", cluster_id=CLUSTER, node_id=1, entropy=SystemEntropy()
    )
    disk = Disk(
        name="d",
        disk_id=disk_id,
        directory=handle.directory,
        open_store=handle.open_store,
        open_dedupe=handle.open_dedupe,
        files=handle.files,
        level=newest(),
        clock=SystemClock(),
    )
    return disk, lambda: (disk.close(), handle.directory.close())


def refs_of(segment, ids):
    """Return dedupe entries of the size that clients publish."""
    form = {"data": 1, "parity": 0, "segment_length": SEGMENT_BYTES, "key_version": 1}
    sizes = {"at": 2 << 20, "stored": 155_000, "raw": 155_000}
    more = {"proof": bytes(16), "frames": bytes(22)}
    return [ChunkRef(chunk_id=each, segment=segment, **form, **sizes, **more) for each in ids]


def entry_at(log_file, offset, length):
    sizes = dict.fromkeys(("segment_length", "raw_bytes", "sealed_bytes"), SEGMENT_BYTES)
    place = {"log_file": log_file, "offset": offset, "payload_length": length}
    return FragmentEntry(
        **place, **sizes, data=1, parity=0, written_ns=1, block_crcs=bytes(length >> 14)
    )


def add_log_files(path, count):
    for number in range(1, count + 1):
        with (path / f"{number:08d}.volume").open("wb") as file:
            file.truncate(GIB * (number < count))


def fill(path, gib, data, parity):
    """Give a disk sparse logs, and the index of its share of what several clients wrote."""
    disk, close = open_disk(path)
    rng, length = random.Random(1), SEGMENT_BYTES // data
    for number in range(gib * GIB // length):
        segment = make_segment_id(1000 + number % WRITERS, number)
        log_file, offset = divmod(number * length, GIB)
        disk.index.insert(segment, 0, entry_at(log_file + 1, offset, length))
        count = int(CHUNKS / (data + parity) + rng.random())
        disk.dedupe.publish(refs_of(segment, [rng.randbytes(32) for _ in range(count)]))
        if disk.dedupe.is_crowded:
            while disk.dedupe.dirty:
                disk.dedupe.flush(urgently=True)
            disk.index.freeze(gib + 1, 0)
            disk.index.commit()
    finish(path, disk, close, gib + 1)


def finish(path, disk, close, files):
    disk.index.freeze(files, 0)
    disk.index.commit()
    disk.fenced = True  # no checkpoint: its log does not know the synthetic files
    close()
    add_log_files(path, files)


def measure_size(top, options):
    print(
        "| Profile | Fragment index per TiB | Dedupe index per TiB | Together |\n|---|---|---|---|"
    )
    for data, parity in ((1, 0), (1, 2), (4, 2), (8, 3)):
        fill(path := top / f"size{data}+{parity}", options.gib, data, parity)
        names = ("fragments.db", "dedupe.db")
        sizes = [(path / "index" / name).stat().st_size / options.gib / 1024 for name in names]
        cells = " | ".join(f"{size:.0f} MiB" for size in (*sizes, sum(sizes)))
        print(f"| {data}+{parity} | {cells} |", flush=True)
        shutil.rmtree(path)


def copies(image, count):
    paths = [image.with_name(f"{image.stem}{number}.img") for number in range(count)]
    for path in paths:
        run("cp", "--sparse=always", image, path)
    return paths


class Stream:
    """Clients that write large files to a node at 1+0, which has the most chunks for each byte."""

    def __init__(self, path, index_dir):
        self.written = self.found = self.late_s = 0
        self._map = map_of(CLUSTER, Profile(1, 0), ((1,),))
        self.service = StorageService(
            node_id=1,
            cluster_id=CLUSTER,
            disks=[path_of(path, index_dir)],
            threads=TrioThreads(),
            disk_threads=TrioThreads,
            clock=SystemClock(),
            entropy=SystemEntropy(),
            cluster_map=lambda: self._map,
        )

    async def write(self, session, seconds=math.inf, segments=1 << 30, seed=2):
        """Write the same data in each session, with eight segments in flight; return how many."""
        handlers, payload = self.service.handlers, bytes(SEGMENT_BYTES)
        slots, rng, began = trio.Semaphore(8), random.Random(seed), trio.current_time()

        async def send(segment, ids):
            size = len(ids) * SEGMENT_BYTES // CHUNKS
            request = PutFragment(segment=segment, index=0, data=1, parity=0, segment_length=size)
            await handlers["store.put"](None, request, memoryview(payload)[:size])
            handlers["store.publish"](None, PublishChunks(refs=tuple(refs_of(segment, ids))), b"")
            self.written += size
            slots.release()

        async with trio.open_nursery() as nursery:
            for number in range(segments):
                if trio.current_time() > began + seconds:
                    break
                ids = [rng.randbytes(32) for _ in range(CHUNKS)]
                reply = await handlers["store.find"](None, FindChunks(chunk_ids=tuple(ids)), b"")
                new = [each for each, ref in zip(ids, reply.refs, strict=True) if ref is None]
                self.found += CHUNKS - len(new)
                if new:
                    await slots.acquire()
                    nursery.start_soon(send, make_segment_id(session, number), new)
                await trio.sleep(0.004)  # a client cuts and hashes 1 GB a second
        return number

    async def beat(self):
        while True:
            due = trio.current_time() + 0.1
            await trio.sleep_until(due)
            self.late_s = max(self.late_s, trio.current_time() - due)


async def keep_uncached(directory):
    """Evict an index again and again, as if it were far larger than the machine's memory.

    SQLite's logs stay: they are small, and written every second.
    """

    def evict():
        for path in directory.glob("*.db"):
            with suppress(FileNotFoundError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    while True:
        await trio.to_thread.run_sync(evict)
        await trio.sleep(0.5)


async def stream(disks, case, ssd, seconds):
    path = disks.paths[0] / "disk"
    client = Stream(path, ssd if case == "on an SSD" else None)
    if case != "uncached":
        for file in (path / "index").iterdir():
            file.read_bytes()
    async with trio.open_nursery() as nursery:
        await nursery.start(client.service.run)
        await trio.sleep(3)
        nursery.start_soon(client.beat)
        if case == "uncached":
            nursery.start_soon(keep_uncached, path / "index")
        began, seeks = time.monotonic(), disks.seeks[0]
        await client.write(4999, SETTLING_S, seed=3)
        first_seeks = (disks.seeks[0] - seeks) / (time.monotonic() - began)
        client.written = 0
        began, seeks, busy_s = time.monotonic(), disks.seeks[0], disks.busy_s[0]
        segments = await client.write(5000, seconds)
        megabytes, elapsed = client.written / 1e6, time.monotonic() - began
        cells = [
            f"{megabytes / elapsed:.0f}",
            f"{megabytes / (disks.busy_s[0] - busy_s):.0f}",
            f"{first_seeks:.0f}, then {(disks.seeks[0] - seeks) / elapsed:.0f}",
            f"{1000 * client.late_s:.0f} ms",
        ]
        await trio.sleep(SETTLING_S)
        await client.write(5001, segments=segments)
        cells.append(f"{100 * client.found / (segments * CHUNKS):.0f} %")
        nursery.cancel_scope.cancel()
    return cells


def measure_stream(top, options):
    with mounted(image := new_image(top / "stream.img"), top / "build") as path:
        fill(path / "disk", options.gib, 1, 0)
    print(
        "| Dedupe index | MB per elapsed second | MB per second of disk time | Seeks per second "
        "| Longest delay of the event loop | Found when written again |\n|---|---|---|---|---|---|"
    )
    (top / "ssd").mkdir()
    for case in ("cached", "uncached", "on an SSD"):
        with HardDisks(copies(image, 1)) as disks:
            cells = trio.run(stream, disks, case, top / "ssd", options.seconds)
        print(f"| {case} | {' | '.join(cells)} |", flush=True)


def fill_for_start(path):
    """Give a disk what a start reads of 20 TB in fragments of 1 MiB, but no entries for them."""
    disk, close = open_disk(path)
    index, rng, each = disk.index, random.Random(1), presence.BLOCK_FRAGMENTS_MAX // 2
    for log_file in range(1, FULL_FILES):
        index.pairs.pending[b"V" + log_file.to_bytes(4)] = (1024).to_bytes(4) + GIB.to_bytes(8) * 3
    starts = [b"", *(make_segment_id(1, n) for n in range(1, (FULL_FILES - 1) * 1024 // each))]
    rng.shuffle(starts)  # so that their pages are scattered, as they are among the entries
    for start in starts:
        index.pairs.pending[b"B" + start] = "\u1234".encode("utf-16-be") * each
        if index.pending > 200:
            index.freeze(FULL_FILES, 0)
            index.commit()
    finish(path, disk, close, FULL_FILES)


def crash_while_writing(path):
    """Write for a second at full speed, and stop before the checkpoint."""
    disk, close = open_disk(path)
    form = {"index": 0, "data": 4, "parity": 2, "repair": False, "payload": bytes(1 << 20)}
    sizes = dict.fromkeys(("segment_length", "raw_bytes", "sealed_bytes"), SEGMENT_BYTES)
    disk.commit([Put(segment=make_segment_id(2, n), **form, **sizes) for n in range(200)], ())
    disk.fenced = True
    close()


def anonymous_mb():
    status = Path("/proc/self/status").read_text()
    return int(status.split("RssAnon:")[1].split()[0]) * 1024 / 1e6


def measure_start(top, options):
    image, memory = new_image(top / "start.img"), None
    print(
        f"| Start of {options.disks} disks | Elapsed | Disk time of each | CPU time of the node "
        "| CPU time of the model | Memory |\n|---|---|---|---|---|---|"
    )
    for case, prepare in (("after a stop", fill_for_start), ("after a crash", crash_while_writing)):
        with mounted(image, top / "build") as path:
            prepare(path / "disk")
        with HardDisks(copies(image, options.disks)) as disks:
            memory, model_cpu = memory or anonymous_mb(), disks.cpu_s()
            began, cpu, busy_s = time.monotonic(), time.process_time(), list(disks.busy_s)
            with ThreadPoolExecutor(options.disks) as pool:
                opened = list(pool.map(open_disk, (path / "disk" for path in disks.paths)))
            busiest = max(now - then for now, then in zip(disks.busy_s, busy_s, strict=True))
            print(
                f"| {case} | {time.monotonic() - began:.0f} s | {busiest:.0f} s "
                f"| {time.process_time() - cpu:.0f} s | {disks.cpu_s() - model_cpu:.0f} s "
                f"| {(anonymous_mb() - memory) / options.disks:.0f} MB for each |",
                flush=True,
            )
            warnings = [text for disk, _ in opened for text in disk.current_warnings()]
            while opened:
                opened.pop()[1]()
            assert not warnings, warnings


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=Path, help="a new directory, with room for 10 GB")
    parser.add_argument("parts", nargs="*", help=f"some of {', '.join(PARTS)}; by default all")
    parser.add_argument("--gib", type=int, default=32, help="data that a real index is built for")
    parser.add_argument("--disks", type=int, default=20, help="disks that start together")
    parser.add_argument("--seconds", type=float, default=15, help="duration of each stream")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"there is no part {unknown.pop()}")
    malloc.keep_freed(malloc.DATA)  # as a storage node does
    for part in options.parts or PARTS:
        (top := options.directory.absolute() / part).mkdir(parents=True)
        try:
            measures = {
                "size": measure_size,
                "stream": measure_stream,
                "start": measure_start,
                "repair": measure_repair,
            }
            measures[part](top, options)
        finally:
            shutil.rmtree(top)
        print(flush=True)


if __name__ == "__main__":
    main()
