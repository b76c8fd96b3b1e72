"""Lets members in that were away, and has this process's own certificate renewed before its use.

An ended certificate proves that its holder is a member who was away (`docs/keys.md`). It gives:

* to a metadata node, from another metadata node: everything. After a standstill of the whole
  cluster each of them has ended, and only together they make a root leader who renews.
* to a metadata node, from anybody else: finding the root leader, and being renewed by it.
* to everybody else: nothing. They wait until it is renewed, which takes seconds.

Every process renews before it makes its first connection, but for metadata nodes: those need their
connections to elect who renews them.
"""

from __future__ import annotations

import os
from collections.abc import Callable

import trio

from cfs.core.api import root
from cfs.core.api.cluster import ClusterMap, Role
from cfs.core.errors import CfsError, Corrupt, DeadlineExceeded, Refused
from cfs.fs.membership.by_address import ask_any_address, ask_by_address
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.membership.renewal import renewed
from cfs.net.certificates import Subject, make_request, new_key
from cfs.net.clocks import moment
from cfs.net.counters import Counters
from cfs.net.identity import Identity
from cfs.net.log import LOG
from cfs.net.ports import Threads, WallClock
from cfs.net.tls import Standing, TlsTransport

Addresses = tuple[tuple[str, int], ...]

PATIENCE_S = 15.0
"""How long an ended certificate waits for a root leader: as long as a call to it does."""
EARLY_S = 2.0
"""The same for one that is still good: the command goes on without."""


class MemberTransport(TlsTransport):
    """The transport of whoever lives in a node's directory."""

    def __init__(
        self, home: NodeDirectory, counters: Counters, *, clock: WallClock, threads: Threads
    ) -> None:
        super().__init__(home.identity(), counters, clock=clock, standing=self._stands)
        self._home = home
        self._threads = threads
        self._renewing = trio.Lock()

    async def ready(self, clock_ms: int = 0) -> bool:
        """Renew the certificate if it has ended, by this clock or a peer's; tell whether it was.

        Clients and administrators, which may not run for long, renew it from half of its life on,
        too, and when the authority changed; then failing is no harm. Raises Refused and
        DeadlineExceeded when an ended one could not be renewed.
        """
        if self.subject.role == Role.META or not self._due(clock_ms):
            return False
        async with self._renewing:
            if not self._due(clock_ms):
                return True
            ended = self.subject.ended(self._now_s(clock_ms))
            try:
                return await self._renew(PATIENCE_S if ended else EARLY_S)
            except (CfsError, OSError) as error:
                LOG.warning("certificate_not_renewed", error=str(error))
                if not ended or clock_ms or self.subject.role == Role.STORAGE:
                    return False
                raise self._explained(error) from None

    def _due(self, clock_ms: int) -> bool:
        now_s = self._now_s(clock_ms)
        if self.subject.ended(now_s):
            return True
        if clock_ms or self.subject.role == Role.STORAGE:
            return False
        return (self.identity.needs_renewal(now_s) or self._older_authority()) and os.access(
            self._home.identity_path, os.W_OK
        )

    def _now_s(self, clock_ms: int) -> float:
        return clock_ms / 1000 if clock_ms else self.clock.time_ns() / 1e9

    def _older_authority(self) -> bool:
        known = _map_of(self._home)
        return known is not None and self._home.membership().authority < known.authority

    async def _renew(self, patience_s: float) -> bool:
        """Have the root leader renew it, unless the cluster's clock says that it need not be."""
        known, member = _map_of(self._home), self._home.membership()
        if known is None:
            return False
        older = member.authority < known.authority

        def needless(asked: root.GetMapReply) -> bool:
            good = bool(asked.now_ms) and not self.identity.needs_renewal(asked.now_ms / 1000)
            return good and not older

        addresses = tuple((n.host, n.port) for n in known.nodes if n.role == Role.META)
        try:
            got = await self._ask(self.identity, addresses, patience_s, needless)
        except Refused as error:
            if error.detail.get("reason") != "alert":
                raise
            lent = await self._borrow(addresses)
            got = await self._ask(lent, addresses, patience_s)
        if got is None:
            return False
        key, reply = got
        member, identity = renewed(member, key, reply)
        self.reload(identity)
        try:
            await self._threads.run(self._home.write_identity, member, identity)
        except OSError as error:  # good for as long as this process lives
            LOG.warning("certificate_not_kept", error=str(error))
        return True

    async def _ask(
        self, shown: Identity, addresses: Addresses, patience_s: float,
        needless: Callable[[root.GetMapReply], bool] = lambda _asked: False,
    ) -> tuple[bytes, root.EnrolReply] | None:  # fmt: skip
        """Ask the root leader, as `shown`; give the new key and the reply, None if needless."""
        key = new_key()
        request = root.RenewCertificate(csr=make_request(key))
        plain = TlsTransport(shown, self.counters, clock=self.clock)
        reply = await ask_by_address(
            plain, addresses, "root.renew", request, timeout_s=patience_s, needless=needless
        )
        return None if reply is None else (key, reply)

    async def _borrow(self, addresses: Addresses) -> Identity:
        """Get what an older leader, who does not let in who was away, takes for good."""
        key = new_key()
        request = root.RenewCertificate(csr=make_request(key), interim=True)
        plain = TlsTransport(self.identity, self.counters, clock=self.clock)
        reply = await ask_any_address(plain, addresses, "root.renew", request)
        return Identity(key, reply.certificate, reply.ca_bundle)

    def _explained(self, error: Exception) -> CfsError:
        if isinstance(error, Refused) and error.detail.get("reason") == "forgotten":
            return error
        subject = self.subject
        kind = DeadlineExceeded if isinstance(error, DeadlineExceeded) else Refused
        return kind(
            f"the certificate of {subject.role} {subject.name} ended "
            f"{moment(subject.not_after_s * 1000)} and could not be renewed: {error}"
        )

    def _stands(self, subject: Subject) -> Standing:
        """Judge a peer whose certificate has ended."""
        if self.subject.role != Role.META or subject.role == Role.ENROL:
            return Standing.REFUSED
        if subject.role != Role.META:
            return Standing.RETURNING
        known = _map_of(self._home)
        names = () if known is None else {n.name for n in known.nodes if n.role == Role.META}
        return Standing.MEMBER if subject.name in names else Standing.RETURNING


def _map_of(home: NodeDirectory) -> ClusterMap | None:
    try:
        return home.load_map()
    except Corrupt:
        return None
