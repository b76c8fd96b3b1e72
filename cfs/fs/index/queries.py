"""Runs rankings, searches and administrators' SQL, each in a new, confined database.

Paths, patterns and other values reach DuckDB only as bound parameters.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, assert_never

import duckdb

from cfs.core.api.reports import Consumer, Consumers, Filter, Rows
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.fs.index import database, results, schema
from cfs.fs.index.database import Connection
from cfs.fs.index.tasks import Manifest, Query, Ranking, Search, Sql

FETCH_ROWS = 2048
INTEGER_MAX = (1 << 63) - 1
_NATIVE_TYPES = {
    "boolean",
    "varchar",
    "blob",
    "float",
    "double",
    "decimal",
    *(
        sign + name
        for sign in ("", "u")
        for name in ("tinyint", "smallint", "integer", "bigint", "hugeint")
    ),
}
"""The column types that are returned as values. All others are returned as text."""
_CONDITIONS = {
    "name": "regexp_full_match(name, $name, 's')",
    "type": "type = $type",
    "uid": "uid = $uid",
    "gid": "gid = $gid",
    "volume": "volume = $volume",
    "larger": "size > $larger",
    "smaller": "size < $smaller",
    "older_s": "epoch(mtime) < $older_s",
    "newer_s": "epoch(mtime) > $newer_s",
    "unused_s": "epoch(greatest(atime, mtime)) < $unused_s",
}
_PATTERN_TOKEN = re.compile(r"\[([!^]?+)(\]?+(?:\[:[a-z]+:\]|[^\]])*+)\]|\\([][*?\\])|.", re.DOTALL)
"""A bracket expression with its negation, an escaped wildcard, or any other character."""
_GROUPS = {"user": "uid::VARCHAR", "directory": "subtree", "volume": "volume"}
_SCOPE = """
    CREATE TEMP TABLE scope AS
    SELECT ino, prefix, raw_prefix, CASE WHEN depth >= $depth
        THEN array_to_string(string_split(prefix, '/')[:$depth + 1], '/') END AS subtree
    FROM directories WHERE starts_with(prefix, $prefix)
"""
# A row of `parts` is either one hard-linked file of a consumer, or the sum of all its other inodes.
# The total is the row whose consumer is empty.
_RANKING = """
    WITH named AS (
        SELECT subtree, entries.ino, name, false AS is_directory
        FROM entries JOIN scope ON scope.ino = entries.parent
        UNION ALL SELECT subtree, ino, string_split(prefix, '/')[-2], true FROM scope
    ), parts AS MATERIALIZED (
        SELECT {group} AS consumer, CASE WHEN nlink > 1 AND NOT is_directory THEN ino END AS linked,
            if(linked IS NULL, sum(used), max(used)) AS used,
            if(linked IS NULL, sum(if(is_directory, 0, size)), max(size)) AS size,
            if(linked IS NULL, count_if(NOT is_directory), 1) AS files,
            count_if(is_directory) AS directories
        FROM named JOIN inodes USING (ino)
        WHERE is_directory = (type = 'directory') AND {where}
        GROUP BY consumer, linked
    )
    SELECT consumer, sum(used), sum(size), sum(files), sum(directories)
    FROM (
        FROM parts WHERE consumer IS NOT NULL
        UNION ALL SELECT * REPLACE ('' AS consumer) FROM parts WHERE linked IS NULL
        UNION ALL SELECT DISTINCT * REPLACE ('' AS consumer) FROM parts WHERE linked IS NOT NULL
    )
    GROUP BY consumer ORDER BY consumer != '', 2 DESC, 4 DESC, consumer LIMIT $limit + 1
"""
_SEARCH = """
    SELECT raw_prefix || raw_name AS path, type, size, used, uid, gid,
        mtime::VARCHAR AS mtime, atime::VARCHAR AS atime
    FROM entries JOIN scope ON scope.ino = entries.parent JOIN inodes ON inodes.ino = entries.ino
    WHERE {where} ORDER BY {order} LIMIT $limit
"""


def run(manifest: Manifest, query: Query, spill: str) -> Consumers | Rows:
    """Run a query. Raises Corrupt if the index is damaged, and DuckDB's errors."""
    database.verify(manifest.files)
    with database.connect(spill) as connection:
        database.confine(connection, manifest.files)
        connection.execute(schema.views(manifest))
        match query:
            case Ranking():
                return _rank(connection, query)
            case Search():
                return _search(connection, query)
            case Sql():
                return _select(connection, query.text)
            case _:
                assert_never(query)


def _rank(connection: Connection, query: Ranking) -> Consumers:
    where, parameters = _conditions(connection, query.where)
    path = _enter(connection, query.path, query.depth)
    sql = _RANKING.format(group=_GROUPS[query.by], where=where)
    rows = connection.execute(sql, parameters | {"limit": query.limit}).fetchall()
    if sum(len(row[0].encode()) for row in rows) > results.ROW_BYTES_MAX:
        raise Refused("the paths are too long for one reply; lower --limit or --depth")
    total, *ranked = [
        Consumer(
            name=name or path,
            used=min(used, INTEGER_MAX),
            size=min(size, INTEGER_MAX),
            files=files,
            directories=directories,
        )
        for name, used, size, files, directories in rows
    ] or [Consumer(name=path)]
    return Consumers(total=total, rows=tuple(ranked))


def _search(connection: Connection, query: Search) -> Rows:
    where, parameters = _conditions(connection, query.where)
    _enter(connection, query.path)
    sql = _SEARCH.format(where=where, order="used DESC, path" if query.largest_first else "path")
    connection.execute(sql, parameters | {"limit": query.limit})
    return _store([column[0] for column in connection.description], _fetch(connection))


def _select(connection: Connection, text: str) -> Rows:
    statements = connection.extract_statements(text)
    if [statement.type for statement in statements] != [duckdb.StatementType.SELECT]:
        raise Refused("the index is read-only: give exactly one SELECT statement")
    relation = connection.sql(statements[0])
    casts = ", ".join(
        f"#{number}" if kind.id in _NATIVE_TYPES else f"#{number}::VARCHAR"
        for number, kind in enumerate(relation.types, 1)
    )
    rows = (tuple(map(_portable, row)) for row in _fetch(relation.project(casts)))
    return _store(relation.columns, rows)


def _enter(connection: Connection, path: str, depth: int = 0) -> str:
    """Fill `scope` with the directories at and below a path, and return its normal form.

    `subtree` is a directory's ancestor `depth` levels below the path. Raises NotFound.
    """
    names = [name for name in path.split("/") if name not in {"", "."}]
    prefix = "/".join(["", *names, ""])
    connection.execute(_SCOPE, {"prefix": prefix, "depth": len(names) + depth})
    if connection.fetchall() == [(0,)]:
        raise NotFound(f"{path} is not a directory in the index; give a path from the root of CFS")
    return "/" + "/".join(names)


def _conditions(connection: Connection, where: Filter) -> tuple[str, dict[str, Any]]:
    """Return a filter as an SQL condition and its parameters; ages become Unix timestamps."""
    if where.type not in (None, *schema.TYPES.values()):
        raise Malformed(
            f"{where.type!r} is not a file type: use {', '.join(schema.TYPES.values())}"
        )
    known = "FROM volumes WHERE volume = ?"
    if where.volume is not None and not connection.execute(known, [where.volume]).fetchall():
        raise NotFound(f"there is no volume {where.volume!r}; see cfs volume list")
    parameters = {
        name: time.time() - value if name.endswith("_s") else value
        for name in _CONDITIONS
        if (value := getattr(where, name)) is not None
    }
    if where.name is not None:
        parameters["name"] = _PATTERN_TOKEN.sub(_translate, where.name)
    return " AND ".join(_CONDITIONS[name] for name in parameters) or "true", parameters


def _translate(token: re.Match[str]) -> str:
    """Convert part of a shell pattern to RE2. DuckDB's GLOB would match bytes, not characters."""
    negation, members, escaped = token.groups()
    if members:
        return f"[{negation and '^'}{members}]"
    return {"*": ".*", "?": "."}.get(token[0]) or f"\\x{{{ord(escaped or token[0]):x}}}"


def _fetch(source: Connection | duckdb.DuckDBPyRelation) -> Iterator[results.Row]:
    while rows := source.fetchmany(FETCH_ROWS):
        yield from rows


def _store(columns: list[str], rows: Iterator[results.Row]) -> Rows:
    return results.store(tuple(columns), rows, database.spare_bytes() // database.SPILL_SHARE)


def _portable(value: object) -> object:
    """Convert the numbers that msgpack or JSON cannot represent."""
    if isinstance(value, Decimal):
        return float(value)
    too_large = isinstance(value, int) and abs(value) > INTEGER_MAX
    not_finite = isinstance(value, float) and not math.isfinite(value)
    return str(value) if too_large or not_finite else value
