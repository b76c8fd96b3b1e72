"""Verifies the write-ahead log on disk while it is in use.

Reads whole segments, past the page cache. Blocks.
"""

from __future__ import annotations

from collections.abc import Mapping

from cfs.core.errors import Corrupt
from cfs.fs.disk.port import Directory
from cfs.fs.meta.log.wal_format import SegmentReader


def log_damage(directory: Directory, sizes: Mapping[str, tuple[int, int]]) -> str:
    """Describe any damage in the given write-ahead log segments, or return "".

    The segments are given as `name: (sequence, durable bytes)`.
    """
    for name, (sequence, size) in sizes.items():
        try:
            file = directory.open(name)
        except FileNotFoundError:
            continue  # reclaimed meanwhile
        try:
            segment = SegmentReader(file.read_stored, size, name=name, sequence=sequence)
            for _ in segment.batches():
                pass
        except OSError as error:
            return f"{name} cannot be read ({error})"
        except Corrupt as error:
            return str(error)
        finally:
            file.close()
        if segment.whole_bytes < size:
            return f"{name} is damaged at offset {segment.whole_bytes} of {size}"
    return ""
