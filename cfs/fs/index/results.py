"""Splits a query result into pages, so that the metadata node never holds more than one.

The first page is the reply. The others are files, `results/ID/NUMBER`, which are deleted a while
after the last read.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import time
import uuid
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from cfs.core.api.reports import Rows
from cfs.core.errors import NotFound, Refused

PAGE_BYTES = 512 << 10
PAGE_VALUES = 40_000
"""Bounds the time for which decoding a page blocks the metadata node, to a few milliseconds."""
ROW_BYTES_MAX = 2 << 20
RESULT_BYTES_MAX = 4 << 30
KEEP_S = 600
_RESULTS = "results"

Row = tuple[Any, ...]


def store(columns: tuple[str, ...], rows: Iterable[Row], spare_bytes: int) -> Rows:
    """Return the first page, and write the others below the working directory. Raises Refused."""
    pages = _paginate(rows)
    first, count, size = next(pages), 1, 0
    limit = min(RESULT_BYTES_MAX, spare_bytes)
    directory = Path(_RESULTS, uuid.uuid4().hex)
    try:
        for page in pages:
            directory.mkdir(parents=True, exist_ok=True)
            encoded = msgspec.msgpack.encode(Rows(columns=columns, rows=page))
            size += (directory / str(count)).write_bytes(encoded)
            count += 1
            _check_size("the result", size, limit)
    except BaseException:
        shutil.rmtree(directory, ignore_errors=True)
        raise
    return Rows(columns=columns, rows=first, result_id=directory.name, pages=count)


def load(index_directory: Path, result_id: str, page: int) -> Rows:
    """Read a stored page. Blocks. Raises NotFound."""
    if re.fullmatch(r"[0-9a-f]{32}", result_id):
        directory = index_directory / _RESULTS / result_id
        with contextlib.suppress(OSError, msgspec.DecodeError):
            os.utime(directory)
            return msgspec.msgpack.decode((directory / str(page)).read_bytes(), type=Rows)
    raise NotFound("the result has expired, or the root leader has changed; run the query again")


def expire(index_directory: Path) -> None:
    """Delete the results that have not been read recently. Blocks."""
    for directory in index_directory.glob(f"{_RESULTS}/*"):
        with contextlib.suppress(FileNotFoundError):
            if directory.stat().st_mtime < time.time() - KEEP_S:
                shutil.rmtree(directory)


def _paginate(rows: Iterable[Row]) -> Iterator[tuple[Row, ...]]:
    page: list[Row] = []
    size = 0
    for row in rows:
        if size >= PAGE_BYTES or len(page) * len(row) >= PAGE_VALUES:
            yield tuple(page)
            page, size = [], 0
        row_bytes = len(msgspec.msgpack.encode(row))
        _check_size("a row", row_bytes, ROW_BYTES_MAX)
        page.append(row)
        size += row_bytes
    yield tuple(page)


def _check_size(what: str, size: int, limit: int) -> None:
    if size > limit:
        raise Refused(f"{what} is larger than {limit >> 20} MiB; select less")
