"""Finds the objects that MinIO serves but does not list: `a/b`, if there is an object `a`.

On a drive, an object is a directory with the file `xl.meta`. A listing does not enter it, and with
several drives neither does MinIO's scanner. `Source.inspect` does: it returns what matches a
pattern, including the contents of files. The patterns therefore look only inside listed objects,
and match no `part.N`. They avoid `**`, which silently matches nothing beside a name with a `[`.

One pattern covers the neighbouring keys that have a common prefix and the same depth.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Awaitable, Callable

from cfs.core.errors import CfsError
from cfs.net.tasks import run_all

GROUP_MAX = 5000
"""The keys of one pattern. MinIO opens them all, on each drive in turn, before it answers."""
GROUP_MIN = 8
"""Fewer keys get a pattern each, because a wildcard makes MinIO read their whole folder."""
BATCH = 256
AT_ONCE = 8
FOUND_MAX = 1000
_OBJECT = re.compile(r"(.*?)(__XLDIR__)?/xl\.(?:meta|json)", re.DOTALL)


class Search:
    """Looks below the keys of one bucket, which it receives in the order of the listing."""

    def __init__(self, inspect: Callable[[str], Awaitable[set[str]]]) -> None:
        self.found: set[bytes] = set()
        """The keys below others. MinIO lists those that are on another set of drives."""
        self.failure: CfsError | None = None
        """Why the search has stopped before the end."""
        self._inspect = inspect
        self._previous = ""
        self._pending: deque[str] = deque()
        """The keys without a pattern. They have the same depth."""
        self._patterns: list[str] = []

    async def add(self, key: bytes) -> None:
        """Take the next key."""
        name, pending = key.decode("utf-8", "surrogateescape"), self._pending
        while pending and (len(pending) >= GROUP_MAX or _depth(name) != _depth(pending[0])):
            self._cover_first(name)
        pending.append(name)
        if len(self._patterns) >= BATCH:
            await self._run()

    async def finish(self) -> None:
        """Look below the remaining keys."""
        while self._pending:
            self._cover_first("")
        await self._run()

    def _cover_first(self, following: str) -> None:
        """Make patterns for the first pending keys, which match no key before or after them."""
        group = [self._pending.popleft()]
        shared = max(_shared(group[0], self._previous), _shared(group[0], following))
        prefix = group[0][: shared + 1]
        while shared < len(group[0]) and self._pending and self._pending[0].startswith(prefix):
            group.append(self._pending.popleft())
        self._previous = group[-1]
        group = [name for name in group if not name.endswith("/")]  # those hide nothing
        if len(group) < GROUP_MIN:
            self._patterns += map(_escaped, group)
        else:
            prefix = group[0][: _shared(min(group), max(group))]
            levels = _depth(group[0]) - prefix.count("/")
            self._patterns.append(f"{_escaped(prefix)}*" + "/*" * levels)

    async def _run(self) -> None:
        patterns, self._patterns = self._patterns, []
        try:
            if self.failure is None:
                await run_all(self._look_below, patterns, at_once=AT_ONCE)
        except CfsError as error:
            self.failure = error

    async def _look_below(self, pattern: str) -> None:
        while self.failure is None:
            pattern += "/*"
            paths = await self._inspect(f"{pattern}/[^p]*")
            for match in filter(None, map(_OBJECT.fullmatch, paths)):
                self.found.add((match[1] + "/" * bool(match[2])).encode("utf-8", "surrogateescape"))
            if len(self.found) > FOUND_MAX:
                self.failure = CfsError(f"there are more than {FOUND_MAX}")
            elif not paths and not await self._inspect(f"{pattern}/p*/*"):
                return


def _shared(one: str, other: str) -> int:
    """Return the length of the longest common prefix."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((index for index, (a, b) in pairs if a != b), min(len(one), len(other)))


def _depth(key: str) -> int:
    return key.removesuffix("/").count("/")


def _escaped(text: str) -> str:
    return re.sub(r"[*?[]", r"[\g<0>]", text).replace("\\", r"[\\]")
