"""Keeps a mount's recent tree comparisons, and serves their names to `cfs snapshot diff`.

A page holds only names that readdir would show to the same caller in the directory that received
the request. The command therefore asks both versions of a directory.
"""

from __future__ import annotations

import errno
import secrets
from bisect import bisect_right
from collections import OrderedDict

import trio

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Caller
from cfs.core.api.volumes import DIRECTORY
from cfs.core.errors import FsError, Refused
from cfs.core.ids import ROOT_INO
from cfs.core.meta import access
from cfs.fs.client.changed_directories import Comparison, compare
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SNAPSHOT_BIT, live_ino
from cfs.net.tasks import run_all

COMPARE_S = 60.0
"""How long a mount searches for changes before the caller must walk the trees instead."""
COMPARISONS_MAX = 4
"""Each takes up to about 10 MB. A command whose comparison is evicted lists directories instead."""
PAGE_NAMES = 30
"""This many of the longest names fit into a reply, with the cursor."""

_recent: OrderedDict[int, Comparison] = OrderedDict()


async def start(files: Files, top: int, other: int, caller: Caller | None) -> tuple[int, set[int]]:
    """Compare two trees; return an id and the directories that differ. Raises Refused, EACCES."""
    with trio.move_on_after(COMPARE_S):
        comparison = await compare(files.client, top, other, caller)
        number = secrets.randbits(62) + 1  # a restarted daemon must not reuse an id
        _recent[number] = comparison
        if len(_recent) > COMPARISONS_MAX:
            _recent.popitem(last=False)
        return number, comparison.directories
    raise Refused("the search for changes takes too long")


async def page(
    files: Files, number: int, directory: int, after: bytes, caller: Caller | None
) -> tuple[list[bytes], bytes]:
    """Return a directory's next names that may differ, and a cursor. Raises Refused, EACCES."""
    attr = await files.getattr(directory)
    access.check(attr, caller, access.READ)
    if number not in _recent:
        raise Refused("the comparison has expired")
    _recent.move_to_end(number)
    ino = (
        live_ino(directory, files.client.router.site()) if directory >= SNAPSHOT_BIT else directory
    )
    names = await _recent[number].names(ino, attr.size)
    present: list[bytes] = []

    async def look_up(name: bytes) -> None:
        try:
            await files.lookup(directory, name, caller=caller)
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
        else:
            present.append(name)

    has_volumes = ino == ROOT_INO and files.client.router.has_volumes()
    hidden = {ANNEX, DIRECTORY} if has_volumes else {ANNEX}
    for at in range(bisect_right(names, after), len(names), PAGE_NAMES):
        await run_all(look_up, {*names[at : at + PAGE_NAMES]} - hidden, at_once=PAGE_NAMES)
        if present and at + PAGE_NAMES < len(names):
            return present, max(present)
    return present, b""
