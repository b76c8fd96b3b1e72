"""The workloads in which several mounts use the same files. They use only system calls.

A workload is given one empty directory, as a path on each mount. It prepares its files, and returns
its participants and a check of the final state. A watcher runs on the last mount.
"""

from __future__ import annotations

import fcntl
import itertools
import os
import random
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cfs.fs.readiness.benchmark import BLOCK_BYTES, PAGE_BYTES, KeyStream, Options
from cfs.fs.readiness.participants import Participant, Steps, WrongResultError

SMALL_BYTES = 1000
LINE_BYTES = 100
COUNTER_BYTES = 8
SAMPLE_BYTES = 110_000
"""The size of a file of the data set: an average image of ImageNet."""
SAMPLE_DIRECTORIES = 20
LOADERS = 4
"""The processes that write the data set, and the least number that read it."""
SPOOL_FILES = 200
STAT_PAUSE_S = 0.02
LIST_PAUSE_S = 0.2
FILES_READ_BACK = 8
"""How many of each participant's small files a check reads; it compares the names of all."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A prepared workload."""

    participants: Sequence[Participant]
    check: Callable[[Sequence[int]], None] | None = None
    """Given each participant's number of operations, raises WrongResultError."""
    operation_bytes: int = 0


def shared_directory(views: Sequence[Path], options: Options) -> Plan:
    """Create small files in one directory from every mount."""
    creators = _timed(options, (_create(view, n) for n, view in enumerate(views)))
    return Plan(creators, lambda counts: _check_files(views[0], [range(c) for c in counts]))


def handoff(views: Sequence[Path], options: Options) -> Plan:
    """Publish files by renaming them on one mount of each pair, and read them on the other."""

    def publish(number: int) -> Steps:
        source, target = views[number], views[(number + 1) % len(views)]
        for index in itertools.count():
            name = _name(number, index)
            data = _content(name, PAGE_BYTES)
            (source / f"{name}.part").write_bytes(data)
            (source / f"{name}.part").rename(source / name)
            _expect(target / name, data)
            yield None

    return Plan(
        [
            Participant(mount=number, steps=publish(number), seconds=options.seconds)
            for number in range(0, len(views), 2)
        ]
    )


def locked_counter(views: Sequence[Path], options: Options) -> Plan:
    """Open a file on every mount, lock it, increment the number in it, sync it and close it."""

    def increment(path: Path) -> Steps:
        while True:
            with path.open("r+b", buffering=0) as file:
                fcntl.lockf(file, fcntl.LOCK_EX)
                value = int.from_bytes(os.pread(file.fileno(), COUNTER_BYTES, 0))
                os.pwrite(file.fileno(), (value + 1).to_bytes(COUNTER_BYTES), 0)
                os.fsync(file)
            yield None

    def check(counts: Sequence[int]) -> None:
        for view in views:
            if (value := int.from_bytes((view / "counter").read_bytes())) != sum(counts):
                raise WrongResultError(f"the counter is {value} after {sum(counts)} increments")

    (views[0] / "counter").write_bytes(bytes(COUNTER_BYTES))
    return Plan(_timed(options, (increment(view / "counter") for view in views)), check)


def watched_log(views: Sequence[Path], options: Options) -> Plan:
    """Append lines to one file, while a watcher polls its size."""

    def line(number: int, index: int) -> bytes:
        return _name(number, index).encode().ljust(LINE_BYTES - 1) + b"\n"

    def append(number: int) -> Steps:
        with (views[number] / "log").open("ab", buffering=0) as file:
            for index in itertools.count():
                file.write(line(number, index))
                yield None

    def poll() -> Steps:
        known = 0
        while (size := (views[-1] / "log").stat().st_size) >= known:
            known = size
            yield None
        raise WrongResultError(f"the log shrank from {known} to {size} bytes")

    def check(counts: Sequence[int]) -> None:
        writers = range(len(views) - 1)
        due = {line(number, 0): (number, 0) for number in writers}
        with (views[-1] / "log").open("rb") as file:
            for found in file:
                if found not in due:
                    raise WrongResultError("a line of the log is damaged, lost or out of order")
                number, index = due.pop(found)
                due[line(number, index + 1)] = number, index + 1
        if dict(due.values()) != {number: counts[number] for number in writers}:
            raise WrongResultError("the log does not end with the last lines that were appended")

    (views[0] / "log").touch()
    writers = _timed(options, map(append, range(len(views) - 1)))
    return Plan([*writers, _watcher(views, options, poll(), STAT_PAUSE_S)], check)


def watched_directory(views: Sequence[Path], options: Options) -> Plan:
    """Create small files in one directory, while a watcher runs `ls -l` there."""
    creators = _timed(options, (_create(view, n) for n, view in enumerate(views[:-1])))
    return Plan(
        [*creators, _watcher(views, options, _list(views[-1]), LIST_PAUSE_S)],
        lambda counts: _check_files(views[-1], [range(count) for count in counts[:-1]]),
    )


def watched_spool(views: Sequence[Path], options: Options) -> Plan:
    """Replace the oldest files of a directory of constant size, while a watcher runs `ls -l`."""
    writers = range(len(views) - 1)
    kept = SPOOL_FILES // len(writers) or 1

    def replace(number: int) -> Steps:
        for index in itertools.count():
            _write_small(views[number], number, index + kept)
            (views[number] / _name(number, index)).unlink()
            yield None

    for number, index in itertools.product(writers, range(kept)):
        _write_small(views[0], number, index)
    watcher = _watcher(views, options, _list(views[-1]), LIST_PAUSE_S)
    return Plan(
        [*_timed(options, map(replace, writers)), watcher],
        lambda counts: _check_files(views[-1], [range(c, c + kept) for c in counts[:-1]]),
    )


def shared_file(views: Sequence[Path], options: Options) -> Plan:
    """Write interleaved blocks of one file from every mount, and sync it."""
    stream = KeyStream()
    offsets = range(0, max(options.blocks, len(views)) * BLOCK_BYTES, BLOCK_BYTES)

    def write(number: int) -> Steps:
        with (views[number] / "checkpoint").open("r+b") as file:
            for offset in offsets[number :: len(views)]:
                file.seek(offset)
                file.write(stream.read(offset, BLOCK_BYTES))
                yield None
            file.flush()
            os.fsync(file)

    def check(_counts: Sequence[int]) -> None:
        with (views[0] / "checkpoint").open("rb") as file:
            for offset in offsets:
                if file.read(BLOCK_BYTES) != stream.read(offset, BLOCK_BYTES):
                    raise WrongResultError(f"the file has wrong data in the block at {offset}")

    (views[0] / "checkpoint").touch()
    writers = [Participant(mount=number, steps=write(number)) for number in range(len(views))]
    return Plan(writers, check, BLOCK_BYTES)


def dataset_write(views: Sequence[Path], options: Options) -> Plan:
    """Write a data set from several processes on the first mount."""
    samples = _Samples(views[0], options.files)

    def check(_counts: Sequence[int]) -> None:
        for _ in samples.read(views[-1], samples.shuffled[: LOADERS * FILES_READ_BACK]):
            pass

    parts = [range(first, options.files, LOADERS) for first in range(LOADERS)]
    return Plan([Participant(mount=0, steps=samples.write(part)) for part in parts if part], check)


def dataset_read(views: Sequence[Path], options: Options) -> Plan:
    """Read, in random order on the other mounts, a data set that the first has just written."""
    samples = _Samples(views[0], options.files)
    for _ in samples.write(range(options.files)):
        pass
    count = min(max(LOADERS, len(views) - 1), options.files)
    mounts = itertools.islice(itertools.cycle(range(1, len(views))), count)
    return Plan(
        [
            Participant(mount=mount, steps=samples.read(views[mount], samples.shuffled[n::count]))
            for n, mount in enumerate(mounts)
        ]
    )


WORKLOADS: dict[str, Callable[[Sequence[Path], Options], Plan]] = {
    workload.__name__: workload
    for workload in (
        shared_directory,
        handoff,
        locked_counter,
        watched_log,
        watched_directory,
        watched_spool,
        shared_file,
        dataset_write,
        dataset_read,
    )
}


class _Samples:
    """The files of a data set."""

    def __init__(self, directory: Path, count: int) -> None:
        self.shuffled = random.Random(0).sample(range(count), count)  # noqa: S311 - repeatable
        self._directory = directory
        self._stream = KeyStream()
        for number in range(SAMPLE_DIRECTORIES):
            (directory / str(number)).mkdir()

    def write(self, indexes: Iterable[int]) -> Steps:
        for index in indexes:
            self._path(self._directory, index).write_bytes(self._data(index))
            yield None

    def read(self, view: Path, indexes: Iterable[int]) -> Steps:
        for index in indexes:
            _expect(self._path(view, index), self._data(index))
            yield None

    def _path(self, view: Path, index: int) -> Path:
        return view / str(index % SAMPLE_DIRECTORIES) / str(index)

    def _data(self, index: int) -> bytes:
        return self._stream.read(index * SAMPLE_BYTES, SAMPLE_BYTES)


def _timed(options: Options, work: Iterable[Steps]) -> list[Participant]:
    return [Participant(mount=n, steps=one, seconds=options.seconds) for n, one in enumerate(work)]


def _watcher(views: Sequence[Path], options: Options, steps: Steps, pause_s: float) -> Participant:
    return Participant(mount=len(views) - 1, steps=steps, seconds=options.seconds, pause_s=pause_s)


def _name(number: int, index: int) -> str:
    return f"{number}-{index}"


def _content(name: str, size: int) -> bytes:
    return name.encode().ljust(size)


def _write_small(view: Path, number: int, index: int) -> None:
    name = _name(number, index)
    (view / name).write_bytes(_content(name, SMALL_BYTES))


def _create(view: Path, number: int) -> Steps:
    for index in itertools.count():
        _write_small(view, number, index)
        yield None


def _list(view: Path) -> Steps:
    """Make the system calls of `ls -l`, without the lookup of ACLs."""
    while True:
        with os.scandir(view) as scan:
            entries = list(scan)
        for entry in entries:
            with suppress(FileNotFoundError):
                entry.stat(follow_symlinks=False)
        yield len(entries)


def _expect(path: Path, data: bytes) -> None:
    try:
        if path.read_bytes() != data:
            raise WrongResultError(f"the file {path.name} has wrong contents")
    except FileNotFoundError:
        raise WrongResultError(f"the file {path.name} is missing") from None


def _check_files(view: Path, written: Sequence[range]) -> None:
    """Check that a directory has exactly the given small files of each participant."""
    expected = {_name(number, index) for number, indexes in enumerate(written) for index in indexes}
    found = [path.name for path in view.iterdir()]
    if sorted(found) != sorted(expected):
        missing = len(expected.difference(found))
        raise WrongResultError(
            f"{len(found)} files are listed, and {missing} of the {len(expected)} are missing"
        )
    for number, indexes in enumerate(written):
        for index in indexes[:: -(len(indexes) // FILES_READ_BACK + 1)]:
            name = _name(number, index)
            _expect(view / name, _content(name, SMALL_BYTES))
