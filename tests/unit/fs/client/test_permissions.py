"""Tests that permission checks agree between locally applied operations and the shard."""

from __future__ import annotations

import errno
import functools
import os
import random
import stat
from typing import Any

import pytest

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import acl
from cfs.fs.client.files import Files
from tests.unit.fs.client.world import World, run
from tests.unit.seeds import seeds

CALLERS = (None, Caller(1, 1), Caller(2, 1), Caller(2, 2, (1,)), Caller(3, 3), Caller(0, 0))
MODES = (0o777, 0o770, 0o1777, 0o755, 0o700, 0o2775, 0o3777, 0o666, 0o640, 0o750, 0o6755)
NAMES = (b"a", b"b", b"c")
ACLS = tuple(
    acl.to_xattr(acl.Acl(owner=7, group=group, other=other, mask=mask, users=users, groups=groups))
    for group, other, mask, users, groups in (
        (5, 0, 7, ((2, 7),), ()),
        (7, 7, 5, ((3, 0),), ((1, 2),)),
        (0, 5, 3, (), ((3, 7),)),
    )
)


class Walk:
    """A reproducible random history of operations by several users."""

    def __init__(self, seed: int, files: Files) -> None:
        self.rng = random.Random(seed)
        self.files = files
        self.directories: list[int] = []

    async def begin(self) -> None:
        for name in NAMES:
            directory = await self.files.mkdir(ROOT_INO, name, 0o777, uid=1, gid=1)
            self.directories.append(directory.ino)

    async def step(self) -> Any:
        """Run a random file operation as a random user, and return its outcome."""
        rng, files = self.rng, self.files
        caller = rng.choice(CALLERS)
        uid, gid = (caller.uid, caller.gid) if caller else (0, 0)
        index, other = rng.randrange(len(NAMES)), rng.randrange(len(NAMES))
        parent, to = self.directories[index], self.directories[other]
        name, new = rng.choice(NAMES), rng.choice(NAMES)
        mode, kind = rng.choice(MODES), rng.randrange(12)
        flags, times = rng.choice((os.O_RDONLY, os.O_WRONLY, os.O_RDWR)), rng.choice((5, 7))
        now, value = rng.random() < 0.5, rng.choice(ACLS)
        try:
            match kind:
                case 0 | 1:
                    options = {"uid": uid, "gid": gid, "umask": 0o022, "caller": caller}
                    return _summary(await self._make(kind, parent, name, mode, options))
                case 2:
                    return await files.unlink(parent, name, caller=caller)
                case 3:
                    return await files.rmdir(parent, name, caller=caller)
                case 4:
                    return await files.rename(parent, name, to, new, caller=caller)
                case 5:
                    attr = await files.lookup(parent, name)
                    return _summary(await files.link(attr.ino, to, new, caller=caller))
                case 6:
                    return _summary(await files.lookup(parent, name, caller=caller))
                case 7:
                    attr = await files.lookup(parent, name)
                    await files.release(await files.open(attr.ino, flags, caller=caller))
                    return None
            target = parent if rng.random() < 0.4 else (await files.lookup(parent, name)).ino
            return await self._set(kind, target, mode, times, value, caller, now=now)
        except FsError as error:
            return errno.errorcode[error.errno]

    async def _make(self, kind: int, parent: int, name: bytes, mode: int, options: Any) -> Attr:
        if kind:
            return await self.files.mkdir(parent, name, mode, **options)
        return await self.files.mknod(parent, name, mode, **options)

    async def _set(
        self,
        kind: int,
        ino: int,
        mode: int,
        times: int,
        value: bytes,
        caller: Caller | None,
        *,
        now: bool,
    ) -> Any:
        files = self.files
        match kind:
            case 8:
                return _summary(await files.setattr(ino, mode=mode, caller=caller))
            case 9:
                return _summary(
                    await files.setattr(ino, atime_ns=times, mtime_ns=times, now=now, caller=caller)
                )
            case 10:
                return _summary(await files.setattr(ino, gid=mode & 3, caller=caller))
            case _:
                name = acl.DEFAULT if now else acl.ACCESS
                return await files.setxattr(ino, name, value, caller=caller)


def _summary(attr: Attr) -> tuple[Any, ...]:
    return attr.mode, attr.uid, attr.gid, attr.nlink, attr.acl, attr.default_acl


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10))
def test_local_and_shard_permission_checks_agree(seed: int) -> None:
    runs: list[list[Any]] = []

    async def play(world: World, *, delegate: bool) -> None:
        files = await world.client("a", delegate=delegate)
        walk = Walk(seed, files)
        await walk.begin()
        outcomes = [await walk.step() for _ in range(300)]
        await files.sync()
        assert not files.client.ledger.blocked
        assert "EIO" not in outcomes
        if delegate:
            other = await world.client("b")
            for directory in walk.directories:  # cached attributes match the stored ones
                mine, theirs = await files.getattr(directory), await other.getattr(directory)
                assert _summary(mine) == _summary(theirs)
        runs.append(outcomes)

    run(functools.partial(play, delegate=True), seeds=1)
    run(functools.partial(play, delegate=False), seeds=1)
    assert runs[0] == runs[1], [
        (index, *pair) for index, pair in enumerate(zip(*runs, strict=True)) if pair[0] != pair[1]
    ][:5]
    refusals = {outcome for outcome in runs[0] if isinstance(outcome, str)}
    assert {"EACCES", "EPERM", "ENOENT"} <= refusals


def test_refused_truncate_keeps_dirty_data() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        fh, attr = await files.create_file(ROOT_INO, b"f", 0o644, os.O_RDWR, uid=1, gid=1)
        await files.write(fh, 0, b"not committed yet")
        with pytest.raises(FsError) as refused:
            await files.setattr(attr.ino, size=0, caller=Caller(2, 2))
        assert refused.value.errno == errno.EACCES
        assert await files.read(fh, 0, 100) == b"not committed yet"
        with pytest.raises(FsError) as refused:
            await files.open(attr.ino, os.O_RDWR | os.O_TRUNC, caller=Caller(2, 2))
        assert refused.value.errno == errno.EACCES
        assert await files.read(fh, 0, 100) == b"not committed yet"
        await files.open(attr.ino, os.O_RDWR | os.O_TRUNC, caller=Caller(1, 1))
        assert await files.read(fh, 0, 100) == b""

    run(scenario)


def test_out_of_range_values_are_rejected_before_queueing() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        attr = await files.mknod(ROOT_INO, b"f", stat.S_IFREG | 0o644)
        for change in ({"mtime_ns": 1 << 70}, {"atime_ns": -(1 << 64)}, {"uid": 1 << 40}):
            with pytest.raises(FsError) as refused:
                await files.setattr(attr.ino, **change)  # type: ignore[arg-type]
            assert refused.value.errno == errno.EINVAL
        assert (await files.setattr(attr.ino, mtime_ns=(1 << 63) - 1)).mtime_ns == (1 << 63) - 1

    run(scenario)
