"""Caches the cluster's S3 access keys and bucket definitions for a few seconds.

An unknown key waits for the next reload, so a new key works as soon as its command returns. A
command that withdraws a right waits for `PROPAGATION_S`, so a request that finds an older table
waits for the overdue reload, which an election may have delayed. If the root leader stays
unreachable for `HOLD_S`, the cached table is used again.

A key stores the groups that its user had when it was created. If the user exists on the gateway's
machine, that user database takes precedence, so leaving a group takes effect as it does on a mount.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.oidc import Oidc, Rule
from cfs.core.api.s3 import Access, Key
from cfs.core.errors import CfsError, Refused
from cfs.core.ids import DEFAULT_VOLUME
from cfs.fs.gateway.s3.auth.namespace import NOWHERE, Namespace, divided
from cfs.fs.gateway.s3.auth.sessions import TemporaryKey
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.net.keyed_locks import KeyedLocks
from cfs.net.periodic import run_periodically
from cfs.net.ports import WallClock
from cfs.net.reloads import Reloads
from cfs.net.system import SystemClock
from cfs.net.workers import Worker

REFRESH_S = 5.0
PROPAGATION_S = REFRESH_S + 1.0
"""The age of the table from which requests wait for a newer one."""
HOLD_S = 10.0
"""How long they wait, counted from the first of them: twice the target for an election."""
REFRESH_MIN_S = 0.5
"""Minimum interval between reloads of the S3 access keys.

Any client can trigger a reload with an unknown key.
"""
WAIT_S = 2.0
"""How long an optional reload may take."""
Groups = Callable[[Key], Awaitable[tuple[int, ...] | None]]
"""Returns the current groups of an access key's user.

None if this machine does not know the user.
"""


class AccessTable:
    """A gateway's cached table of access keys and bucket definitions.

    `fetch` reads the table from the root leader, and returns None if that leader lacks S3 support.
    Keys expire by `clock`, and `level` returns the cluster's feature level. `index` returns the
    index in the root group's log at which the last `fetch` has read.
    """

    def __init__(
        self,
        fetch: Callable[[], Awaitable[Access | None]],
        groups: Groups | None = None,
        volumes: ServedVolumes | None = None,
        *,
        clock: WallClock | None = None,
        level: Callable[[], int] = levels.newest,
        index: Callable[[], int] = int,
    ) -> None:
        self._fetched_index = index
        self.index = 0
        """The index in the root group's log of the table in effect."""
        self._is_polled = False
        self._asked_at = -math.inf
        """When the reload of the table in effect began."""
        self._held_until: float | None = None
        self._loaded = trio.Event()
        self._clock = clock or SystemClock()
        self.level = level
        self.volumes = volumes or ServedVolumes()
        self.namespaces = {DEFAULT_VOLUME: Namespace()}
        """The part of the table that belongs to each volume, by its number."""
        self._by_name: dict[str, Namespace] = {}
        self._fetch = fetch
        self._groups = groups
        self._current: dict[tuple[str, int], tuple[int, ...] | None] = {}
        self._looking_up = KeyedLocks()
        self.seal = b""
        """The key of session tokens; empty if the cluster has none."""
        self.oidc = Oidc()
        self._sources: dict[str, tuple[bytes, Rule]] = {}
        self._keys: dict[str, Key] = {}
        self._reloads = Reloads(self._load, REFRESH_MIN_S)

    @property
    def table(self) -> Namespace:
        """The default volume's part of the table."""
        return self.namespaces[DEFAULT_VOLUME]

    def namespace(self, key: Key | None, volume: str = "") -> Namespace:
        """Return the namespace for a request's access key and the volume that it names, if any."""
        if key is None:
            return self._by_name.get(volume, NOWHERE) if volume else self.table
        own = self.namespaces.get(key.volume) or self._without_keys(key.volume)
        return own if volume in ("", own.name) else NOWHERE

    def _without_keys(self, number: int) -> Namespace:
        """Return the namespace of a volume that only an administrator can ask for."""
        if (volume := self.volumes.get(number)) is None:
            return NOWHERE
        private = self.table.private
        return Namespace(private=private, volume=number, name=volume.name, root=volume.root)

    def key(self, access: str) -> Key | None:
        """Return the access key with this id, unless it or its user is disabled or has ended."""
        key = self._keys.get(access)
        if key and key.expires_ms and self._clock.time_ns() >= key.expires_ms * 1_000_000:
            return None
        return key

    def _is_enabled(self, key: Key) -> bool:
        if not key.enabled or key.volume not in self.namespaces:
            return False
        holder = self.namespaces[key.volume].active.get(key.user)
        return not key.s3_user or (holder is not None and key.belongs_to(holder.user))

    def rules(self) -> list[Rule]:
        """Return the OIDC rules that give access to a volume of this gateway, in their order."""
        return [rule for _, rule in self._sources.values()]

    def rule(self, name: str) -> tuple[bytes, Rule] | None:
        """Return one of those, with the secret of its sessions."""
        return self._sources.get(name)

    async def current(self, key: Key) -> Key:
        """Return an access key with its policy and its user's groups as of the last refresh."""
        if (stored := self._keys.get(key.access)) and stored.policy != key.policy:
            key = msgspec.structs.replace(key, policy=stored.policy)
        if self._groups is None or not key.uid:
            return key
        cache, user = self._current, (key.user, key.uid)
        if user not in cache:
            async with self._looking_up.hold(user):  # concurrent requests share one lookup
                if user not in cache:
                    cache[user] = await self._groups(key)
        groups = cache[user]
        if groups is not None and isinstance(key, TemporaryKey) and key.account:
            groups = key.account.groups(groups)
        return key if groups in (None, key.groups) else msgspec.structs.replace(key, groups=groups)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Refresh the S3 access keys and bucket definitions periodically.

        Raises Refused if the cluster predates S3.
        """
        await self.refresh()
        self._is_polled = True
        task_status.started()
        await run_periodically(
            self.refresh,
            REFRESH_S,
            wait_first=True,
            worker=Worker("s3-access"),
            failure_event="s3_access_stale",
        )

    async def wait_if_overdue(self) -> None:
        """Wait until the table has all changes older than `PROPAGATION_S`, or `HOLD_S` ends."""
        now = trio.current_time()
        while self._is_polled and self._asked_at + PROPAGATION_S <= now:
            if self._held_until is None:
                self._held_until = now + HOLD_S
            with trio.move_on_at(self._held_until) as hold:
                await self._loaded.wait()
            if hold.cancelled_caught:
                return

    async def refresh_if_possible(self) -> None:
        """Reload the table if that takes no waiting, or if it has no seal. Ignores failures."""
        if not self.seal or self._reloads.is_free:
            with trio.move_on_after(WAIT_S), suppress(CfsError):
                await self.refresh()

    async def refresh(self) -> None:
        """Return once the table is as new as this call; concurrent calls share one reload.

        Raises CfsError.
        """
        await self._reloads.reload()

    async def _load(self) -> None:
        asked_at = trio.current_time()
        table = await self._fetch()
        if table is None:
            raise Refused(
                "the root leader runs a version of cfs without S3: upgrade the metadata nodes"
            )
        entries = table.keys, table.buckets, table.users, table.oidc.rules
        await self.volumes.learn({entry.volume for each in entries for entry in each})
        self.namespaces, self._current = divided(table, self.volumes), {}
        self._by_name = {one.name: one for one in self.namespaces.values()}
        self._keys = {key.access: key for key in table.keys if self._is_enabled(key)}
        self.seal, self.oidc = table.seal.key, table.oidc
        self._sources = {
            name: (secret, rule)
            for name, (secret, rule) in table.oidc.sources().items()
            if not rule.role and rule.volume in self.namespaces
        }
        self.index, self._asked_at, self._held_until = self._fetched_index(), asked_at, None
        self._loaded.set()
        self._loaded = trio.Event()
