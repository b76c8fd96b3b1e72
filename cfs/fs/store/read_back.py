"""Reads fragments back from a node's disks: all disks at once, and each in the order of its log."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from cfs.core.errors import CfsError
from cfs.fs.store.committer import Committer
from cfs.fs.store.engine import Disk
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.locator import on_each
from cfs.fs.store.verify import Row, runs_of

Name = tuple[bytes, int]
"""A fragment's segment and index."""


async def read_back(
    committers: Sequence[Committer], names: Collection[Name]
) -> tuple[list[Row], dict[Name, CfsError]]:
    """Return the intact copies on sound disks, and the errors of disks that may have others."""
    intact: list[Row] = []
    errors: dict[Name, CfsError] = {}

    async def read(committer: Committer) -> None:
        disk = committer.disk
        if not (disk.is_sound and (own := [name for name in names if disk.may_hold(name[0])])):
            return
        try:
            for run in runs_of(await committer.call(_rows_of, disk, own)):
                intact.extend(await committer.read(_intact_in, disk, run))
        except CfsError as error:
            errors.update(dict.fromkeys(own, error))

    await on_each(committers, read)
    return intact, errors


def _rows_of(disk: Disk, names: Collection[Name]) -> list[Row]:
    entries = ((name, disk.index.get(*name)) for name in sorted(names))
    return [(*name, entry) for name, entry in entries if entry is not None]


def _intact_in(disk: Disk, run: Sequence[Row]) -> list[Row]:
    suspects = {row[:2] for row in disk.suspects_in(run)}
    rows: list[Row] = []
    for segment, index, listed in run:
        entry: FragmentEntry | None = listed
        damage = ""
        if (segment, index) in suspects:
            entry, damage = disk.damage_of(segment, index)
        if entry is not None and not damage:
            rows.append((segment, index, entry))
    return rows
