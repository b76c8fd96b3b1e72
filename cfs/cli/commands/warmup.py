"""`cfs warmup`: load files into a mount's disk cache."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
import typer

from cfs.cli.location import ImpliedByPath
from cfs.cli.mount_control import open_control
from cfs.cli.output.meter import Meter
from cfs.cli.output.report import Events, report
from cfs.cli.output.totals import size
from cfs.core.errors import Refused
from cfs.fs.data.cache_directory import LOW_WATERMARK
from cfs.fs.display.escaping import one_line
from cfs.fs.gateway.fuse.control_requests import ControlRequest
from cfs.fs.gateway.fuse.warmup import PART_BYTES, PARTS_MAX, Part, WarmupReply
from cfs.fs.node.discovery import mount_of


def warmup(
    paths: Annotated[
        list[Path], typer.Argument(help="Files or directories on a mount.", parser=Path)
    ],
    as_json: Events = False,  # noqa: FBT002
    _cluster: ImpliedByPath = None,
) -> None:
    """Load files into the disk cache of their mount.

    The mount needs --cache-dir. Data that is already cached is verified, not fetched again, so an
    interrupted run can be repeated. Symlinks and other file systems inside a directory are
    skipped. The exit code is 1 if a file could not be loaded.
    """
    tops = [_resolve_on_mount(path) for path in paths]
    _call(tops[0] if tops[0].is_dir() else tops[0].parent, [])  # fails early without a cache
    total = sum(length for _, length in _files(tops, lambda _path, _error: None))
    loader = _Loader(as_json=as_json)
    with Meter("warmup", unit="bytes", total=total, as_json=as_json) as meter:
        for batch in _batches(_files(tops, loader.fail)):
            loader.load(batch)
            meter.advance(sum(piece.length for piece in batch))
    fits = loader.fetched + loader.present <= loader.capacity * LOW_WATERMARK
    message = (
        f"warmed up {loader.files} file{'s' * (loader.files != 1)}: {size(loader.fetched)} "
        f"fetched, {size(loader.present)} already cached"
    )
    if not fits:
        message += f"\nthe cache holds only {size(loader.capacity)}, and may not keep all of it"
    report(
        "warmed_up",
        message,
        as_json=as_json,
        files=loader.files,
        failed=loader.failed,
        fetched_bytes=loader.fetched,
        cached_bytes=loader.present,
        fits=fits,
    )
    if loader.failed:
        raise Refused(f"{loader.failed} of the paths could not be loaded; see the errors above")


class _Piece(NamedTuple):
    path: Path
    offset: int
    length: int


class _Loader:
    """Sends warmup requests, reports their errors, and adds up their results."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._last_failed: Path | None = None
        self.files = self.failed = self.fetched = self.present = self.capacity = 0

    def load(self, batch: list[_Piece]) -> None:
        batch = [piece for piece in batch if piece.path != self._last_failed]
        if not batch:
            return
        directory = batch[0].path.parent
        try:
            reply = _call(directory, [Part(os.fsencode(p.path.name), p.offset) for p in batch])
        except Refused as error:
            if not isinstance(error.__cause__, FileNotFoundError):
                raise
            self.fail(directory, os.strerror(errno.ENOENT))
            return
        self.capacity = reply.capacity_bytes
        self.fetched += reply.fetched_bytes
        self.present += reply.present_bytes
        self.files += sum(not piece.offset for piece in batch) - len(reply.errors)
        for position, text in sorted(reply.errors.items()):
            self.fail(batch[position].path, text)

    def fail(self, path: Path, error: str) -> None:
        self._last_failed = path
        self.failed += 1
        if self._as_json:
            report("skipped", "", as_json=True, path=path, error=error)
        else:
            typer.echo(one_line(f"{path}: {error}"), err=True)


def _resolve_on_mount(path: Path) -> Path:
    try:
        top = Path(os.path.realpath(path, strict=True))
    except OSError as error:
        raise Refused(f"{path}: {error.strerror}; check the path") from None
    if mount_of(top) is None:
        raise Refused(f"{path} is not on a mount of CFS; see 'cfs mount'")
    if not top.is_dir() and not top.is_file():
        raise Refused(f"{path} has no data to cache; choose a regular file or a directory")
    return top


def _call(directory: Path, parts: list[Part]) -> WarmupReply:
    with open_control(directory) as mount:
        # An older daemon ignores `warm_up`, and without `sync` it would start a clone.
        reply = mount.call(ControlRequest(sync=True, warm_up=tuple(parts)))
    if not reply:
        raise Refused(f"the daemon of {directory} is too old for a disk cache; run 'cfs remount'")
    return msgspec.convert(reply, WarmupReply)


def _files(tops: list[Path], fail: Callable[[Path, str], None]) -> Iterator[tuple[Path, int]]:
    """Yield the path and size of every regular file, one directory at a time."""
    pending = tops[::-1]
    while pending:
        path = pending.pop()
        try:
            status = path.lstat()
            if stat.S_ISREG(status.st_mode):
                yield path, status.st_size
                continue
            for child, found in _children(path, status.st_dev):
                if stat.S_ISREG(found.st_mode):
                    yield child, found.st_size
                elif stat.S_ISDIR(found.st_mode):
                    pending.append(child)
        except OSError as error:
            fail(path, error.strerror or str(error))


def _children(directory: Path, device: int) -> Iterator[tuple[Path, os.stat_result]]:
    with os.scandir(directory) as entries:
        for entry in entries:
            try:
                status = entry.stat(follow_symlinks=False)
            except FileNotFoundError:
                continue
            if status.st_dev == device:
                yield Path(entry.path), status


def _batches(files: Iterable[tuple[Path, int]]) -> Iterator[list[_Piece]]:
    """Split and group files into requests, each for one directory."""
    batch: list[_Piece] = []
    for path, length in files:
        for offset in range(0, max(1, length), PART_BYTES):
            full = len(batch) == PARTS_MAX or sum(piece.length for piece in batch) >= PART_BYTES
            if full or (batch and batch[0].path.parent != path.parent):
                yield batch
                batch = []
            batch.append(_Piece(path, offset, min(PART_BYTES, length - offset)))
    if batch:
        yield batch
