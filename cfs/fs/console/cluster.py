"""The console's connection to the cluster, under an administrator's identity."""

from __future__ import annotations

import gc
import math
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from itertools import chain
from pathlib import Path

import trio

from cfs.core.api import admin, root
from cfs.core.api.audit import Actor
from cfs.core.api.meta import Recall, RecallReply
from cfs.core.api.methods import CLIENT_RECALL, ROOT_ADMIN, ROOT_STATUS
from cfs.core.errors import CfsError
from cfs.core.ids import DEFAULT_VOLUME
from cfs.fs.client.files import Files
from cfs.fs.console.performance import Sampler
from cfs.fs.console.shared_gateway import SharedGateway
from cfs.fs.display import accounts
from cfs.fs.gateway.s3.auth.namespace import NOWHERE
from cfs.fs.membership.audit import AuditReporter
from cfs.fs.node.client_node import connect
from cfs.fs.node.process import Process
from cfs.net.handlers import handles
from cfs.net.periodic import run_periodically
from cfs.net.tasks import open_tasks

QUICK_S = 6.0
"""The timeout of polled requests: longer than an election, yet an outage shows within 10 s."""
COMMAND_S = 120.0
STATUS_AGE_S = 0.5
"""How long one status serves all open pages."""
CLOSE_S = 10.0
MAP_S = 1.0
"""How often the map is fetched. Without a session, nothing else tells of a CA rotation."""


class Cluster:
    """Sends the console's requests."""

    def __init__(self, directory: Path) -> None:
        self.process = Process(directory, handlers=handles(CLIENT_RECALL, self._recall))
        self.process.file_clock = self.process.time.latest  # as in a gateway
        self.s3 = SharedGateway(self.process, self._client)
        self.audit = AuditReporter(self.process.leader, self.process.view)
        self.sampler = Sampler(self.process)
        self._status: root.Status | None = None
        self._status_at = -math.inf
        self._clients: dict[int, list[Files]] = {}
        self._client_lock = trio.Lock()

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the background tasks. The cluster need not be up."""
        await nursery.start(self.process.pool.run)
        await nursery.start(self.process.view.run)
        nursery.start_soon(self.process.renew)
        nursery.start_soon(run_periodically, self._refresh_map, MAP_S)
        nursery.start_soon(self.audit.run)
        nursery.start_soon(self.sampler.run)
        self.s3.start(nursery)

    async def _refresh_map(self) -> None:
        with suppress(CfsError):  # the next request reports an outage
            await self.process.view.refresh()

    async def command(
        self, request: admin.Request[admin.A], actor: Actor, timeout_s: float = COMMAND_S
    ) -> admin.A:
        """Run an administrative command on behalf of a user."""
        message = admin.pack(request, actor)
        reply = await self.process.leader.call(ROOT_ADMIN, message, timeout_s=timeout_s)
        return admin.unpack(request, reply)

    def now_ms(self) -> int:
        """Return the cluster's time."""
        return self.process.time.time_ns() // 1_000_000

    async def user_names(self, uids: Iterable[int], volume: int) -> dict[str, str]:
        """Return the known names of a volume's users, by decimal uid.

        S3 names count first. The users of this machine are those of the default volume.
        """
        wanted = set(uids)
        local = wanted if volume == DEFAULT_VOLUME else wanted & {0}
        names = await trio.to_thread.run_sync(accounts.user_names, local) if local else {}
        table = (await self.s3.access()).namespaces.get(volume, NOWHERE)
        known = [(key.uid, key.user) for key in table.keys if not key.user.isdecimal()]
        known += [(user.uid, user.name) for user in table.users]
        return names | {str(uid): name for uid, name in known if uid and uid in wanted}

    async def status(self) -> root.Status:
        """Return the cluster status."""
        if self._status is not None and trio.current_time() < self._status_at + STATUS_AGE_S:
            return self._status
        status: root.Status = await self.process.leader.call(
            ROOT_STATUS, root.GetStatus(), timeout_s=QUICK_S
        )
        self._status, self._status_at = status, trio.current_time()
        return status

    @asynccontextmanager
    async def files(self) -> AsyncIterator[Files]:
        """Open a file system client for one request; its changes are durable on exit.

        It has no session between requests, so it never delays another client.
        """
        async with self._client_lock, self._client() as files:
            yield files

    @asynccontextmanager
    async def _client(self) -> AsyncIterator[Files]:
        gc.collect()  # a previous client's reference cycles hold a descriptor and its caches
        own: list[Files] = []
        self._clients[id(own)] = own
        try:
            async with open_tasks() as nursery:
                files = await connect(self.process, nursery, own.append, delegate=False)
                try:
                    yield files
                    await files.sync()
                finally:
                    with trio.move_on_after(CLOSE_S):
                        await files.close()
                nursery.cancel_scope.cancel()
        finally:
            del self._clients[id(own)]

    async def _recall(self, context: object, request: Recall, payload: object) -> RecallReply:
        for files in chain.from_iterable(self._clients.values()):
            if files.client.session.id == request.session:
                return await files.on_recall(context, request, payload)
        return RecallReply()
