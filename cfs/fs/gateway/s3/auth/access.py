"""Access keys and buckets as the cluster has them, known here a few seconds late at most.

A key that nobody knows yet is asked for at once, so a new one works when its command returns. One
that was removed works on for `REFRESH_S` at most. While no root leader answers, what was known last
counts.

A key stores the groups that its user had when it was made. Where the gateway's machine knows the
user, its user database counts instead, so leaving a group takes effect as it does on a mount.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec
import structlog
import trio

from cfs.core.api.s3 import Access, Key
from cfs.core.errors import CfsError, Refused

REFRESH_S = 5.0
ASK_AGAIN_S = 0.5
"""Between questions for keys that nobody knows: strangers may send many."""
Groups = Callable[[Key], Awaitable[tuple[int, ...] | None]]
"""Returns the current groups of a key's user; None if this machine does not know the user."""

_LOG = structlog.get_logger()


class AccessTable:
    """The table of one gateway; `ask` gets it from the root leader, None: it has none."""

    def __init__(
        self, ask: Callable[[], Awaitable[Access | None]], groups: Groups | None = None
    ) -> None:
        self.table = Access()
        self._ask = ask
        self._groups = groups
        self._current: dict[str, Key] = {}
        self._keys: dict[str, Key] = {}
        self._asked_at = float("-inf")
        self._asking = trio.Lock()

    def key(self, access: str) -> Key | None:
        """Give a key by its public half."""
        return self._keys.get(access)

    async def current(self, key: Key) -> Key:
        """Return a key with its user's groups as of the last refresh."""
        if self._groups is None or not key.uid:
            return key
        known = self._current
        if key.access not in known:
            groups = await self._groups(key)
            same = groups is None or groups == key.groups
            known[key.access] = key if same else msgspec.structs.replace(key, groups=groups)
        return known[key.access]

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the table fresh, for ever. Raises Refused when the cluster is of before S3."""
        await self.refresh()
        task_status.started()
        while True:
            await trio.sleep(REFRESH_S)
            try:
                await self.refresh()
            except CfsError as error:
                _LOG.warning("s3_access_stale", error=str(error))

    async def refresh(self) -> None:
        """Get the table, unless that was done just now. Raises the error tree."""
        async with self._asking:
            if trio.current_time() < self._asked_at + ASK_AGAIN_S:
                return
            table = await self._ask()
            if table is None:
                raise Refused(
                    "the root leader runs a version of cfs without S3: upgrade the metadata nodes"
                )
            self._asked_at = trio.current_time()
            self.table, self._current = table, {}
            self._keys = {key.access: key for key in table.keys}
