"""The columns of the Parquet files, and the views over them that `docs/file-index.md` documents.

An entry stores its parent and name, never a path, so renaming a directory changes a few rows
however much lies below it. The `directories` view computes the paths for each query.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from cfs.core.api.annex import ANNEX
from cfs.core.api.volumes import DEFAULT_NAME
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME, ROOT_INO
from cfs.core.meta import keys, records
from cfs.fs.index.tasks import Manifest

DEPTH_MAX = 2048
"""The deepest directory that fits in PATH_MAX. The cost of paths grows with the depth squared."""
BLOCK_BYTES = 512
TYPES = {
    stat.S_IFREG: "file",
    stat.S_IFDIR: "directory",
    stat.S_IFLNK: "symlink",
    stat.S_IFIFO: "fifo",
    stat.S_IFSOCK: "socket",
    stat.S_IFBLK: "block",
    stat.S_IFCHR: "character",
}

Row = dict[str, object]


class Table(NamedTuple):
    """How one kind of record is stored. A row without `live` marks a deleted key."""

    key: str
    columns: dict[str, str]
    rows: Callable[[bytes, bytes | None], Iterator[Row]]

    def overlay(self, below: str, above: str) -> str:
        """Return a query for the rows of two relations, where `above` replaces equal keys."""
        return f"FROM {below} b ANTI JOIN {above} a USING ({self.key}) UNION ALL FROM {above}"

    def current(self, base: Sequence[str], delta: Sequence[str]) -> str:
        """Return a query for the live rows of base and delta files."""
        rows = (
            self.overlay(self.read(base), self.read(delta)) if delta else f"FROM {self.read(base)}"
        )
        return f"FROM ({rows}) WHERE live"

    def read(self, files: Sequence[str]) -> str:
        """Return a relation with the rows of any number of Parquet files."""
        if files:
            return f"read_parquet({list(files)})"
        nulls = ", ".join(f'NULL::{kind} AS "{name}"' for name, kind in self.columns.items())
        return f"(SELECT {nulls} LIMIT 0)"


def _inode_rows(key: bytes, value: bytes | None) -> Iterator[Row]:
    ino = keys.number_at(key, 1)
    if value is None:
        yield {"ino": ino}
        return
    inode = records.INODE.decode(value)
    attr = inode.attr(ino)
    yield {
        "ino": ino,
        "live": True,
        "type": TYPES.get(stat.S_IFMT(attr.mode)),
        "mode": stat.S_IMODE(attr.mode),
        "nlink": attr.nlink,
        "uid": attr.uid,
        "gid": attr.gid,
        "size": len(attr.target) or attr.size,
        "used": -(-attr.allocated // BLOCK_BYTES) * BLOCK_BYTES,
        "atime": attr.atime_ns // 1000,
        "mtime": attr.mtime_ns // 1000,
        "ctime": attr.ctime_ns // 1000,
        "btime": attr.btime_ns // 1000,
        "parent": attr.parent,
        "trashed": bool(inode.trashed),
        "volume_number": attr.volume,
    }


def _entry_rows(key: bytes, value: bytes | None) -> Iterator[Row]:
    parent, name_hash = keys.number_at(key, 1), keys.number_at(key, 9)
    if value is None:
        yield {"parent": parent, "hash": name_hash}
        return
    for slot in records.ENTRIES.decode(value).slots:
        name = slot.name.decode(errors="backslashreplace")
        yield {
            "parent": parent,
            "hash": name_hash,
            "live": slot.name != ANNEX,
            "ino": slot.ino,
            "name": name,
            "hex_name": None if name.encode() == slot.name else slot.name.hex(),
        }


_NUMBERS = ("mode", "nlink", "uid", "gid", "size", "used", "atime", "mtime", "ctime", "btime")
INODES = Table(
    "ino",
    {"live": "BOOLEAN", "type": "VARCHAR", "trashed": "BOOLEAN"}
    | dict.fromkeys(("ino", "parent", "volume_number", *_NUMBERS), "BIGINT"),
    _inode_rows,
)
ENTRIES = Table(
    "parent, hash",
    {"live": "BOOLEAN", "name": "VARCHAR", "hex_name": "VARCHAR"}
    | dict.fromkeys(("parent", "hash", "ino"), "BIGINT"),
    _entry_rows,
)


def views(manifest: Manifest) -> str:
    """Return the statements that define the views, such as `inodes` and `files`."""
    inodes = INODES.current(manifest.inodes.base, manifest.inodes.delta)
    entries = ENTRIES.current(manifest.entries.base, manifest.entries.delta)
    # Shards are read at different times, so a directory that is being moved may have two entries.
    # Following only the one that matches its inode's parent rules out duplicates and cycles.
    return f"""
        CREATE VIEW volumes AS
        SELECT {DEFAULT_VOLUME}::BIGINT AS volume_number, '{DEFAULT_NAME}' AS volume
        UNION ALL SELECT volume_number, name
        FROM ({inodes} AND type = 'directory' AND volume_number != {DEFAULT_VOLUME})
        JOIN ({entries}) USING (parent, ino)
        WHERE parent IN (SELECT ino FROM ({inodes} AND volume_number = {ALL_VOLUMES}));

        CREATE VIEW inodes AS
        SELECT ino, type, mode, nlink, uid, gid, size, used,
            make_timestamp(atime) AS atime, make_timestamp(mtime) AS mtime,
            make_timestamp(ctime) AS ctime, make_timestamp(btime) AS btime, trashed, volume
        FROM ({inodes}) LEFT JOIN volumes USING (volume_number);

        CREATE VIEW entries AS
        SELECT parent, name, ino, coalesce(unhex(hex_name), encode(name)) AS raw_name
        FROM ({entries});

        CREATE VIEW directories AS
        WITH RECURSIVE links AS MATERIALIZED (
            FROM entries SEMI JOIN ({inodes} AND type = 'directory') USING (parent, ino)
        ), tree AS (
            SELECT {ROOT_INO}::BIGINT AS ino, 0 AS depth, '/' AS prefix, '/'::BLOB AS raw_prefix
            UNION ALL
            SELECT links.ino, depth + 1, prefix || name || '/', raw_prefix || raw_name || '/'::BLOB
            FROM tree JOIN links ON links.parent = tree.ino WHERE depth < {DEPTH_MAX}
        )
        FROM tree;

        CREATE VIEW files AS
        SELECT path, name, inodes.* EXCLUDE (trashed, volume), parent, depth, raw_path, volume
        FROM (
            SELECT prefix || name AS path, name, entries.ino, parent, depth + 1 AS depth,
                raw_prefix || raw_name AS raw_path
            FROM entries JOIN directories ON directories.ino = entries.parent
            UNION ALL SELECT '/', '/', {ROOT_INO}, NULL, 0, '/'::BLOB
        ) JOIN inodes USING (ino);
    """  # noqa: S608 - only our own file names are interpolated
