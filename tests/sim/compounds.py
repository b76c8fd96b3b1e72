"""Simulates compound requests under leader changes, stalls and crashes.

    python -m tests.sim.compounds SEED... [--paths]

This is the ordinary simulation with all its checks. Its clients also
publish closed files under absent names, and look up the names of a listing in order. With
`--paths`, most operations do without the leases of contended directories, as S3 requests do.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import os
import random
import sys
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any
from unittest.mock import patch

from cfs.core.errors import CfsError, FsError
from cfs.fs.client.inodes import intents
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.publishing import Publisher
from cfs.fs.meta.shard import lookups, tentative
from tests.sim import faults, run
from tests.sim.workload import NAMES, TREE_OPS, Worker

WORK_S = 12.0
KINDS = tuple(kind for kind in faults.KINDS if kind != "upgrade")
PLAN = {"tree": 3, "file": 1, "swap": 4, "lock": 0, "logs": 1, "bases": 2, "names": 4, "readers": 1}


class CompoundWorker(Worker):
    """Uses the `swap` paths as a spool, in which an absent file reads as empty."""

    async def swap(self) -> None:
        number = self.rng.randrange(2)
        name, object_ = b"s%d" % number, f"swap {number}"
        if self.rng.random() < 0.5:
            await self.perform(object_, "read", (), lambda: self._read_name(name))
            return
        data = self._bytes()
        await self.perform(object_, "replace", (b"",), lambda: self._remove(name))
        await self.perform(object_, "replace", (data,), lambda: self._publish(name, data))

    async def _remove(self, name: bytes) -> None:
        with _unless_absent():
            await self.files.unlink(self.world.swap_dir, name)

    async def _publish(self, name: bytes, data: bytes) -> None:
        files, directory = self.files, self.world.swap_dir
        temporary = b"%s.%d" % (self.name.encode(), self.count)
        handle, _ = await files.create_file(directory, temporary, 0o644, os.O_WRONLY)
        try:
            await files.write(handle, 0, data)
            await files.flush(handle)
        finally:
            await files.release(handle)
        with _unless_absent():
            await files.lookup(directory, name)
        await files.rename(directory, temporary, directory, name)

    async def _read_name(self, name: bytes) -> bytes:
        with _unless_absent():
            return await super()._read_name(name)
        return b""

    async def tree(self, only: int = 0, weights: dict[str, int] = TREE_OPS) -> None:
        if self.rng.random() < 0.85:
            await super().tree(only, weights)
            return
        parent = only or self.rng.choice(self.world.bases)
        with contextlib.suppress(CfsError):
            for entry in [e async for page in self.files.pages(parent, plain=True) for e in page]:
                await self._lookup(parent, entry.name)


class PathWorker(CompoundWorker):
    """Runs most operations as requests that name their path in advance."""

    async def perform(self, object_: str, kind: str, args: tuple[Any, ...], call: Any) -> Any:
        names = self.rng.sample([*NAMES, b"s0", b"s1"], 5)
        along = partial(self.files.client.cache.contended.along, lambda: names)
        is_plain = self.rng.random() < 0.2
        return await super().perform(
            object_, kind, args, call if is_plain else lambda: along(call())
        )


@contextlib.contextmanager
def _unless_absent() -> Iterator[None]:
    try:
        yield
    except FsError as error:
        if error.errno != errno.ENOENT:
            raise


@contextlib.contextmanager
def counting(counts: Counter[str]) -> Iterator[None]:
    """Count how often each kind of compound request takes effect, and make them frequent."""

    def counted(owner: Any, name: str, label: Any) -> Any:
        original = getattr(owner, name)

        def call(*args: Any, **keywords: Any) -> Any:
            result = original(*args, **keywords)
            counts.update(filter(None, label(result, *args)))
            return result

        return patch.object(owner, name, call)

    def parts(reply: Any, *_: Any) -> tuple[Any, ...]:
        return (
            reply.layout and "layouts",
            reply.following and "following entries",
            reply.directory and "directories",
        )

    def outcome(_: Any, _self: Any, attempt: Any, *__: Any) -> tuple[str]:
        return ("renames with data" if attempt.is_renamed else "renames sent again",)

    with (
        patch.object(intents, "MISSES_MIN", 1),
        patch.object(intents, "LAYOUTS_PER_READ", 1),
        counted(lookups, "lookup", parts),
        counted(Cache, "named_file", lambda attr, *_: (attr and "names under a file's lease",)),
        counted(tentative, "_downgrade", lambda done, *_: (done and "releases",)),
        counted(Publisher, "_apply", outcome),
    ):
        yield


def run_seed(seed: int, counts: Counter[str], *, paths: bool = False) -> list[str]:
    """Return the violations of one seed."""
    rng = random.Random(f"{seed}/compounds")
    schedule = faults.draw(rng, WORK_S, ("kill", "client_kill", *rng.sample(KINDS, 3)))
    for kind, length_s in (("client_stall", 5.0), ("hand_over", 1.0)):
        at = WORK_S * 0.8 * rng.random()
        schedule.append(faults.Fault(at, kind, length_s, rng.getrandbits(32)))
    options = run.Options(seed=seed, work_s=WORK_S, schedule=schedule, plan=PLAN)
    with patch.object(run, "Worker", PathWorker if paths else CompoundWorker), counting(counts):
        report = run.run_seed(options)
    counts.update({key: n for key, n in report.counts.items() if key.startswith("fault")})
    return list(report.violations)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("seeds", nargs="+", type=int)
    parser.add_argument("--paths", action="store_true")
    options = parser.parse_args()
    counts: Counter[str] = Counter()
    for seed in options.seeds:
        if violations := run_seed(seed, counts, paths=options.paths):
            sys.exit(f"seed {seed}: {'; '.join(violations)}")
        print("held:", seed, flush=True)
    print(", ".join(f"{key}: {count}" for key, count in sorted(counts.items())))


if __name__ == "__main__":
    main()
