"""Turns shard records into immutable Parquet files in the working directory.

Each shard and table has base files, written by the scan, and one delta file with the records that
changed since. A commit rewrites only the delta, until that is large enough to merge into the base.
Nothing is synced, because no later process reads these files.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from cfs.fs.index import database, schema
from cfs.fs.index.tasks import Ingest, Manifest, TableFiles

BUFFER_BYTES = 24 << 20
"""The memory for records that are not in a file yet, across all shards."""
RECORD_OVERHEAD_BYTES = 150
DELTA_BYTES_MIN = 256 << 10
DELTA_BYTES_MAX = 16 << 20
DELTA_SHARE = 8
"""Within the two bounds, a delta is merged when it reaches an eighth of its base."""
_TABLES = {b"i": schema.INODES, b"d": schema.ENTRIES}
_STAGED, _OUTPUT = "staged.json", "output.tmp"

Records = dict[bytes, bytes | None]


@dataclass
class _Partition:
    """One shard's part of one table."""

    table: schema.Table
    base: list[str] = field(default_factory=list)
    delta: list[str] = field(default_factory=list)
    scanned: Records = field(default_factory=dict)
    changed: Records = field(default_factory=dict)
    buffered_bytes: int = 0


class Writer:
    """The only writer of an index directory."""

    def __init__(self, spill: str) -> None:
        self._spill = spill
        self._partitions: dict[tuple[int, bytes], _Partition] = {}
        self._published: set[str] = set()
        self._serial = 0

    def ingest(self, task: Ingest) -> None:
        """Buffer a page of records. Queries see them after the next commit."""
        for kind, table in _TABLES.items():
            if task.restart:
                self._partitions[task.shard, kind] = _Partition(table)
            part = self._partitions[task.shard, kind]
            pages = (part.scanned, task.changes.scanned), (part.changed, task.changes.changed)
            for buffer, records in pages:
                for key, value in records:
                    if key.startswith(kind):
                        buffer[key] = value
                        part.buffered_bytes += RECORD_OVERHEAD_BYTES + len(value or b"")
        parts = self._partitions.values()
        while sum(part.buffered_bytes for part in parts) > BUFFER_BYTES:
            with database.connect(self._spill) as connection:
                self._flush(connection, max(parts, key=lambda part: part.buffered_bytes))
            self._delete_obsolete()

    def commit(self, keep: Collection[str]) -> Manifest:
        """Publish everything ingested. Every shard's scan must be complete. Raises Corrupt."""
        with database.connect(self._spill) as connection:
            for part in self._partitions.values():
                self._flush(connection, part)
                threshold = max(DELTA_BYTES_MIN, _size(part.base) // DELTA_SHARE)
                if _size(part.delta) > min(DELTA_BYTES_MAX, threshold):
                    database.verify(part.base + part.delta)
                    merged = self._write(connection, part.table.current(part.base, part.delta))
                    part.base, part.delta = [merged], []
        self._published = {*keep, *self._current()}
        self._delete_obsolete()
        return Manifest(
            self._files(schema.INODES), self._files(schema.ENTRIES), _size(self._current())
        )

    def _flush(self, connection: database.Connection, part: _Partition) -> None:
        table = part.table
        if part.scanned:
            part.base.append(self._write(connection, f"FROM {_stage(table, part.scanned)}"))
        if part.changed:
            database.verify(part.delta)
            rows = table.overlay(table.read(part.delta), _stage(table, part.changed))
            part.delta = [self._write(connection, rows)]
        part.scanned, part.changed, part.buffered_bytes = {}, {}, 0
        Path(_STAGED).unlink(missing_ok=True)

    def _write(self, connection: database.Connection, query: str) -> str:
        database.spare_bytes()
        connection.execute(f"COPY ({query}) TO '{_OUTPUT}' (FORMAT parquet, COMPRESSION zstd)")
        self._serial += 1
        return Path(_OUTPUT).rename(f"{self._serial}-{database.checksum(_OUTPUT)}.parquet").name

    def _files(self, table: schema.Table) -> TableFiles:
        parts = [part for part in self._partitions.values() if part.table is table]
        return TableFiles(
            tuple(name for part in parts for name in part.base),
            tuple(name for part in parts for name in part.delta),
        )

    def _current(self) -> set[str]:
        return {name for part in self._partitions.values() for name in part.base + part.delta}

    def _delete_obsolete(self) -> None:
        needed = self._published | self._current()
        for path in Path().glob("*.parquet"):
            if path.name not in needed:
                path.unlink()


def _stage(table: schema.Table, records: Records) -> str:
    """Write records as JSON lines, DuckDB's fastest input without Arrow; return the relation."""
    encoder = msgspec.json.Encoder()
    with Path(_STAGED).open("wb") as file:
        rows = (row for record in records.items() for row in table.rows(*record))
        # Encoder.encode_lines leaks memory when it is given a generator.
        file.writelines(encoder.encode(row) + b"\n" for row in rows)
    return f"read_ndjson('{_STAGED}', columns = {table.columns})"


def _size(files: Collection[str]) -> int:
    return sum(Path(name).stat().st_size for name in files)
