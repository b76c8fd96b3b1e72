"""Tests what a mount tells whom about its losses."""

from __future__ import annotations

import errno

import msgspec
import pytest

from cfs.core.api.meta import Caller
from cfs.core.errors import FsError
from cfs.fs.client.buffers import losses
from cfs.fs.gateway.fuse import loss_reports
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.fuse.loss_queries import MountLosses
from tests.unit.fs.client.world import run

USER = Caller(1000, 1000)


async def ask(files, inodes, top, caller):
    value = await loss_reports.report_losses(files, inodes, top, caller, is_root=top == 1)
    assert len(value) < 1 << 16
    return msgspec.msgpack.decode(value, type=MountLosses)


@pytest.mark.parametrize(
    ("top", "caller", "paths"),
    [
        ("/", None, [None, b"private/file", b"public/file"]),
        ("/", USER, [b"public/file"]),
        ("/public", None, [b"file"]),
        ("/public/file", USER, [b""]),
        ("/private", USER, []),
    ],
)
def test_a_user_learns_only_the_paths_that_a_listing_would_show(top, caller, paths):
    async def scenario(world):
        files, inodes = await world.client("a"), Inodes()
        inodes.report_to(files.client)
        for name, mode in ((b"public", 0o755), (b"private", 0o711), (b"inherited", 0o755)):
            directory = (await files.mkdir(1, name, mode)).ino
            ino = (await files.write_file(f"/{name.decode()}/file", b"")).ino
            for step in (
                () if name == b"inherited" else ((directory, 1, name), (ino, directory, b"file"))
            ):
                inodes.looked_up(step[0])
                inodes.named(*step)
            files.client.ownership.losses.note(ino, FsError(errno.EIO))
            inodes.forget([(ino, 1)])
        report = await ask(files, inodes, (await files.walk(top)).ino, caller)
        assert [file.path for file in report.files] == paths
        files.client.ledger.inode_count = 0

    run(scenario, seeds=1)


def test_the_report_and_its_source_have_limits():
    async def scenario(world):
        files, inodes = await world.client("a"), Inodes()
        lost = files.client.ownership.losses
        lost.route_to = lambda _: ((1, b"n" * loss_reports.PATH_BYTES_MAX),)
        for number in range(2, losses.RECENT_MAX + 10):
            lost.note_locks(number)
            files.client.ledger.stop(number)
        report = await ask(files, inodes, 1, None)
        assert len(lost.recent) == losses.RECENT_MAX
        assert len(report.files) == len(report.programs) == loss_reports.FILES_MAX
        assert report.has_more

    run(scenario, seeds=1)
