"""Opens DuckDB with resource limits, and verifies the Parquet files in the working directory.

DuckDB writes no checksums into Parquet, so a file's name carries one: `SERIAL-CRC32C.parquet`.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from pathlib import Path

import crc32c
import duckdb

from cfs.core.errors import Corrupt, Refused

MEMORY_BYTES = 512 << 20
"""DuckDB spills larger joins and sorts to disk."""
RESERVE_BYTES = 1 << 30
"""The free space that the index leaves to the metadata node, whose disk it shares."""
SPILL_SHARE = 4
"""Each of the three processes may spill a quarter of the remaining space."""

Connection = duckdb.DuckDBPyConnection


def connect(spill: str) -> Connection:
    """Open an empty in-memory database that uses one core and loads no extensions."""
    connection = duckdb.connect(
        config={
            "threads": 1,
            "memory_limit": f"{MEMORY_BYTES}B",
            "temp_directory": spill,
            "max_temp_directory_size": f"{spare_bytes() // SPILL_SHARE}B",
            "autoinstall_known_extensions": False,
            "autoload_known_extensions": False,
            "allow_persistent_secrets": False,
            "python_enable_replacements": False,
        }
    )
    connection.execute("SET TimeZone = 'UTC'; SET enable_progress_bar = false")
    return connection


def confine(connection: Connection, files: Iterable[str]) -> None:
    """Irrevocably deny a database access to the network and to other files than these."""
    connection.execute(f"SET allowed_paths = {list(files)}")
    connection.execute("SET enable_external_access = false; SET lock_configuration = true")


def spare_bytes() -> int:
    """Return the disk space that the index may still take. Raises Refused if there is none."""
    spare = shutil.disk_usage(".").free - RESERVE_BYTES
    if spare <= 0:
        raise Refused(
            f"the root leader's metadata disk has less than {RESERVE_BYTES >> 30} GiB free, "
            "which leaves no room for the index; enlarge that disk"
        )
    return spare


def checksum(name: str) -> str:
    """Return the CRC32C of a file in hexadecimal."""
    value = 0
    with Path(name).open("rb") as file:
        while block := file.read(1 << 20):
            value = crc32c.crc32c(block, value)
    return f"{value:08x}"


def verify(files: Iterable[str]) -> None:
    """Raise Corrupt if a Parquet file is missing, unreadable or changed."""
    for name in files:
        try:
            if not name.endswith(f"-{checksum(name)}.parquet"):
                raise Corrupt(f"index file {name} fails its checksum")
        except OSError as error:
            raise Corrupt(f"index file {name}: {error.strerror}") from error
