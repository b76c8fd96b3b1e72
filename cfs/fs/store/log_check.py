"""Checks a disk's log files themselves, where the index or the identity may be wrong about them.

An index knows only the records that its replay could read. A file that was absent or unreadable at
that time looks empty to it, and under another disk's identity every record looks damaged. Neither
may lead to a removal or a truncation. All calls block.
"""

from __future__ import annotations

import errno
from contextlib import suppress
from functools import partial
from itertools import islice

from cfs.core.errors import Refused
from cfs.core.levels import Newer
from cfs.core.segment.record import (
    ALIGNMENT,
    HEADER_BYTES_MAX,
    RECORD_MAGIC,
    RecordKind,
    decode_header,
    place_of,
)
from cfs.fs.store.fragment_log import FragmentLog
from cfs.fs.store.index import FragmentIndex
from cfs.fs.store.scan import Gap, scan_log_file
from cfs.net.log import LOG

_TORN_MAX = 2
"""So many invalid headers without a valid one count as damage, which the replay handles."""
_SAMPLED_FILES = 4
_SAMPLED_BYTES = 64 << 20
"""Of each file. That is room for several of the largest fragments."""


def require_own_records(log: FragmentLog, name: str) -> None:
    """Raise Refused if the newest log files have several records, and none of this disk's id."""
    foreign = 0
    for log_file in log.numbers()[::-1][:_SAMPLED_FILES]:
        offsets = (
            at for start, end in log.extents(log_file) for at in range(start, end, ALIGNMENT)
        )
        with suppress(OSError):  # the replay deals with bad sectors
            for offset in islice(offsets, _SAMPLED_BYTES // ALIGNMENT):
                if log.read(log_file, offset, len(RECORD_MAGIC)) == RECORD_MAGIC:
                    header = log.read(log_file, offset, HEADER_BYTES_MAX)
                    if _is_valid(header, place_of(log.disk_id, log_file, offset)):
                        return
                    foreign += 1
    if foreign > _TORN_MAX:
        raise Refused(
            f"the data on disk {name} does not match its cfs-disk.json, which may be a copy from "
            "another disk: restore its own, or empty the directory and let the cluster repair it"
        )


def _is_valid(header: bytes, place: bytes) -> bool:
    try:
        return decode_header(header, place) is not None
    except Newer:  # its checksum matches
        return True


class EmptyFiles:
    """Confirms that the log files without indexed fragments hold no other fragments either."""

    def __init__(self, log: FragmentLog, name: str) -> None:
        self._log = log
        self._name = name
        self._kept: set[int] = set()
        """The files that stay until the next start."""
        self._reindexed: set[int] = set()
        """The files that have caused a rebuild of the index. None causes a second."""

    def confirmed(self, index: FragmentIndex, log_files: list[int]) -> list[int]:
        """Return those of the files that can be removed. Raises IndexDamaged, OSError.

        A file is read only if the index has never had a fragment in it, or has met damage.
        """
        return [
            log_file
            for log_file in log_files
            if log_file not in self._kept
            and (
                (log_file in index.log_files and not index.lost) or self._is_empty(index, log_file)
            )
        ]

    def _is_empty(self, index: FragmentIndex, log_file: int) -> bool:
        has_fragment, has_damage = self._contents(log_file)
        if not (has_fragment or has_damage):
            return True
        if has_fragment and log_file not in self._reindexed:
            self._reindexed.add(log_file)
            raise index.pairs.damage(f"it lacks fragments of log file {log_file}")
        self._kept.add(log_file)
        LOG.warning("log_file_kept", disk=self._name, file=log_file)
        return False

    def _contents(self, log_file: int) -> tuple[bool, bool]:
        """Return whether a file has a fragment, and whether it has other unexplained bytes."""
        log, has_damage = self._log, False
        read = partial(log.read, log_file)
        try:
            for start, end in log.extents(log_file):
                for event in scan_log_file(
                    read,
                    disk_id=log.disk_id,
                    log_file=log_file,
                    start=start,
                    size=end,
                    verify=False,
                ):
                    if isinstance(event, Gap):
                        has_damage |= event.damaged
                    elif event.record.kind is not RecordKind.TOMBSTONE:
                        return True, has_damage
        except Newer:
            has_damage = True
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            has_damage = True
        return False, has_damage
