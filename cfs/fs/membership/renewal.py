"""Renews this process's certificate at half of its lifetime and after a CA change.

A renewal also delivers the bundle of trusted CAs, so each of the three steps of a CA rotation waits
for all members to renew. Every renewal uses a new key. The old identity stays valid and in use
until the new one has been written to disk or the write has failed. A failed write is repeated.

While two CAs are trusted, a process presents its new certificate only once that is on disk. The
rotation waits for this proof, because child processes and the next start read the disk. The bundle
without the old CA is loaded in any case.

The comparison of clocks that times the renewal also gives clients the cluster's time.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import trio

from cfs.core.api import root
from cfs.core.api.methods import ROOT_MAP, ROOT_RENEW
from cfs.core.errors import CfsError, DeadlineExceeded
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.membership.leader import RootLeader
from cfs.fs.membership.view import ClusterView
from cfs.net.certificates import make_request, new_key
from cfs.net.identity import Identity
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import Threads, WallClock
from cfs.net.workers import Worker

POLL_S = 2.0
FOLLOW_S = 1.0
RETRY_S = 5.0
COMPARE_S = 3600.0
"""Interval between queries for the cluster's time.

The local clock may be wrong by years, and a certificate must neither expire unnoticed nor be
renewed every two seconds.
"""


def renewed(member: Membership, key: bytes, reply: root.EnrolReply) -> tuple[Membership, Identity]:
    """Build a member's updated membership record and TLS identity after certificate renewal."""
    identity = Identity(key, reply.certificate, reply.ca_bundle)
    return msgspec.structs.replace(member, authority=reply.map.authority), identity


class Renewal:
    """Keeps the certificate of one process valid."""

    def __init__(
        self,
        *,
        node_directory: NodeDirectory,
        view: ClusterView,
        leader: RootLeader,
        reload: Callable[[Identity], None],
        clock: WallClock,
        threads: Threads,
    ) -> None:
        self._node_directory = node_directory
        self._view = view
        self._leader = leader
        self._reload = reload
        self._clock = clock
        self._threads = threads
        self._ahead_ms = 0
        """How far the cluster's clock is ahead of this machine's."""
        self._compare_at = 0.0

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Renew the certificate whenever it is due, until cancelled."""
        identity = await self._threads.run(self._node_directory.identity)
        member = await self._threads.run(self._node_directory.membership)
        loaded = stored = identity
        task_status.started()

        def load() -> None:
            nonlocal loaded
            if loaded is not identity:
                self._reload(loaded := identity)
                LOG.info("certificate_renewed", serial=f"{identity.subject.serial:x}")

        async def step() -> None:
            nonlocal member, identity, stored
            may_load = False
            is_outdated = member.authority < self._view.map.authority
            if is_outdated or await self._due(identity):
                load()  # the rotation has gone on without the proof, and this process must follow
                member, identity = await self._renew(member)
                may_load = not is_outdated or identity.ca_bundle.count(b"BEGIN CERTIFICATE") == 1
            try:
                if stored is not identity:
                    await self._threads.run(self._node_directory.write_identity, member, identity)
                    stored = identity
            finally:
                if may_load or stored is identity:
                    load()

        await run_periodically(
            step,
            POLL_S,
            retry_s=RETRY_S,
            tolerate=(CfsError, OSError),
            worker=Worker("certificate"),
            failure_event="certificate_not_renewed",
        )

    async def follow(self, identity: Identity) -> None:
        """Adopt each identity that the main process stores after this one, until cancelled."""

        async def step() -> None:
            nonlocal identity
            new = await self._threads.run(self._node_directory.identity)
            if (new.certificate, new.ca_bundle) != (identity.certificate, identity.ca_bundle):
                self._reload(new)
                identity = new
            if not self._view.is_node:
                await self._compare_if_due()

        await run_periodically(
            step,
            FOLLOW_S,
            tolerate=(CfsError, OSError),
            worker=Worker("certificate"),
            failure_event="certificate_not_reloaded",
        )

    async def _compare_if_due(self) -> None:
        if trio.current_time() >= self._compare_at or self._view.time.has_stepped():
            await self._compare()

    async def _due(self, identity: Identity) -> bool:
        """Return whether half of the certificate's lifetime has passed on the cluster's clock."""
        await self._compare_if_due()
        if not identity.needs_renewal(self._now_s()):
            return False
        await self._compare()  # this machine's clock may have been set since
        return identity.needs_renewal(self._now_s())

    def _now_s(self) -> float:
        return (self._clock.time_ns() // 1_000_000 + self._ahead_ms) / 1000

    async def _compare(self) -> None:
        """Measure the offset to the cluster's clock. Older nodes do not report their time."""
        request = root.GetMap(have_epoch=self._view.epoch)
        sent_at = trio.current_time()
        try:
            reply = await self._leader.call(ROOT_MAP, request)
        except CfsError as error:
            LOG.debug("clocks_not_compared", error=str(error))
            self._compare_at = trio.current_time() + RETRY_S
            return
        self._view.offer(reply.map, reply.root_leader)
        if reply.now_ms:
            self._ahead_ms = reply.now_ms - self._clock.time_ns() // 1_000_000
        time = self._view.time
        if not self._view.is_node:  # a node learns the time from its heartbeats
            if reply.time is not None:
                time.adopt(reply.time, trio.current_time() - sent_at)
            else:
                time.observe(reply.now_ms or self._clock.time_ns() / 1e6)
        is_settled = self._view.is_node or (time.is_confirmed and not time.leap_ms)
        self._compare_at = trio.current_time() + (COMPARE_S if is_settled else RETRY_S)

    async def _renew(self, member: Membership) -> tuple[Membership, Identity]:
        key = new_key()
        request = root.RenewCertificate(csr=make_request(key))
        try:
            reply = await self._leader.call(ROOT_RENEW, request)
        except DeadlineExceeded as error:
            if not error.is_turned_away:
                raise
            # An older leader rejects expired certificates, but accepts an interim certificate from
            # another node.
            request = msgspec.structs.replace(request, interim=True)
            reply = await self._leader.call_any(ROOT_RENEW, request)
        self._view.offer(reply.map)
        return renewed(member, key, reply)
