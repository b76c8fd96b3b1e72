"""Verifies and formats entries of the audit log, for `cfs admin audit` and the console."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime

from cfs.core.api import admin
from cfs.core.api.audit import STARTED, Entry, digest_of
from cfs.core.errors import Corrupt, Refused
from cfs.fs.display.escaping import one_line

PAGE = 200
_FORMULA = ("=", "+", "-", "@")
"""The first characters with which a spreadsheet takes a cell for a formula."""


class Verifier:
    """Checks the hash chain page by page: send `request` to `add` until `done`.

    `anchor` is `NUMBER:DIGEST` from an earlier check. It detects a chain that was recomputed.
    """

    def __init__(self, anchor: str = "") -> None:
        self._wanted = anchor
        self._wanted_number = int(anchor.partition(":")[0] or 0)
        self._number = 0
        self._digest = ""
        self.count = 0
        self.done = False

    @property
    def request(self) -> admin.AuditList:
        """The request for the next page."""
        return admin.AuditList(after=self._number, limit=PAGE)

    @property
    def anchor(self) -> str:
        """The number and digest of the last verified entry; empty if there is none."""
        return f"{self._number}:{self._digest}" if self.count else ""

    def add(self, page: admin.AuditPage) -> None:
        """Verify a page. Raises Corrupt, or Refused if the anchor has expired."""
        if page.entries and self._number < page.first - 1:  # the entries between have expired
            if self._number < self._wanted_number < page.first:
                raise Refused(
                    f"the audit log now starts at entry {page.first}, after the anchor: check "
                    "that the setting audit_days explains this, and use a newer anchor"
                )
            self._number, self._digest = page.first - 1, page.entries[0].previous
        for entry in page.entries:
            if entry.number != self._number + 1:
                raise _broken(self._number + 1, "is missing")
            if entry.digest != digest_of(entry):
                raise _broken(entry.number, "was altered")
            if entry.previous != self._digest:
                raise _broken(entry.number, "does not follow the entry before it")
            self._number, self._digest = entry.number, entry.digest
            self.count += 1
            if entry.number == self._wanted_number and self.anchor != self._wanted:
                raise _broken(entry.number, "does not match the anchor")
        self.done = not page.entries or self._number >= page.last
        if self.done and self._number < max(page.last, self._wanted_number):
            raise _broken(self._number + 1, "is missing")
        if self.done and self._digest != page.digest:
            raise _broken(self._number, "was altered")


def completed(entries: Sequence[Entry]) -> list[Entry]:
    """Omit the `started` entries that a later entry repeats with an outcome."""
    ended = {(entry.request, entry.identity, entry.action, entry.arguments) for entry in entries}
    return [
        entry
        for entry in entries
        if entry.outcome != STARTED
        or (entry.number, entry.identity, entry.action, entry.arguments) not in ended
    ]


def time_of(entry: Entry) -> str:
    """Format the time of an entry in UTC."""
    return datetime.fromtimestamp(entry.at_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%SZ")


def as_csv(entries: Iterable[Entry]) -> str:
    """Format entries as CSV with one line each, in which no cell is a formula."""
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n", quoting=csv.QUOTE_ALL)
    writer.writerow(("time", *Entry.__struct_fields__))
    for entry in entries:
        cells = map(one_line, (time_of(entry), *admin.plain(entry).values()))
        writer.writerow("'" * cell.lstrip().startswith(_FORMULA) + cell for cell in cells)
    return text.getvalue()


def _broken(number: int, fact: str) -> Corrupt:
    return Corrupt(
        f"entry {number} of the audit log {fact}: compare it with the logs of the metadata "
        "nodes, and run cfs admin scrub to compare their replicas"
    )
