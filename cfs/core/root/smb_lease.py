"""Chooses the one gateway whose Samba serves the SMB shares.

Samba keeps share modes, locks and client leases in its own memory, so two instances would grant
them twice. A free lease goes to the gateway with the lowest service address.

From feature level 7 the lease covers all shares, and stays with its holder while that polls and
is not in maintenance: a move closes every open file. Below, it covers the SMB-only shares, and
follows the lowest address.

Only the holder's name is replicated, and only from level 7. A new root leader renews that holder's
lease, and grants no other until any lease of the previous leader must have expired.
"""

from __future__ import annotations

import math

from cfs.core.api.smb import LEASE_S, POLL_S, Poll

RESPONSIVE_S = 4.0
"""The longest time between two polls of a gateway that may take the lease over."""


class SmbLease:
    """Tracks the gateway that may run Samba; kept on the leader of the root Raft group."""

    def __init__(self) -> None:
        self.avoided: frozenset[str] = frozenset()
        """The gateways in maintenance, which get all shares only if no other gateway can."""
        self._term = -1
        self._holder: str | None = None
        self._expires = 0.0
        self._candidates: dict[str, tuple[float, float]] = {}
        """Each SMB gateway's lowest floating IP address and the time of its last poll."""

    def is_held(self, now: float) -> bool:
        """Return whether a gateway may have a valid lease."""
        return now < self._expires

    def poll(self, gateway: str, request: Poll, *, term: int, now: float) -> bool:
        """Return whether a gateway gets the SMB-only shares for `LEASE_S`; below level 7."""
        if term != self._term:
            self._term, self._holder, self._expires = term, None, now + LEASE_S
        if self._holder is None and request.holding:
            self._holder = gateway
        if not self._is_preferred(gateway, request, now, LEASE_S):
            if gateway == self._holder and not request.holding:
                self._expires = now
            return False
        return (gateway == self._holder or not self.is_held(now)) and self._grant(gateway, now)

    def poll_for_all(
        self,
        gateway: str,
        request: Poll,
        *,
        term: int,
        now: float,
        recorded: str | None,
        able: bool = True,
    ) -> bool:
        """Return whether a gateway gets all shares for `LEASE_S`; from level 7.

        `recorded` is the stored holder: "" if that is unknown, None if there cannot be any. A
        gateway that is not `able` to serve all shares loses the lease once it has stopped Samba.
        """
        if term != self._term:
            self._term, self._holder = term, recorded or None
            self._expires = now if recorded is None else now + LEASE_S
        if request.resigns or not able:
            self._candidates.pop(gateway, None)
            if gateway == self._holder and (request.resigns or not request.holding):
                self._holder, self._expires = None, now
            return False
        # After the leader itself has stalled, the holder gets the time to poll again.
        responsive = now < self._candidates.get(gateway, (0.0, -math.inf))[1] + RESPONSIVE_S
        if not responsive and self._holder is not None:
            self._expires = max(self._expires, now + POLL_S)
        preferred = self._is_preferred(gateway, request, now, RESPONSIVE_S)
        if gateway in self.avoided and self._candidates.keys() - self.avoided:
            if gateway == self._holder and not request.holding:
                self._holder, self._expires = None, now
            return False
        free = not self.is_held(now)
        return (gateway == self._holder or (free and preferred)) and self._grant(gateway, now)

    def _is_preferred(self, gateway: str, request: Poll, now: float, age_s: float) -> bool:
        """Record a poll, and return whether no recent poll had a lower service address."""
        address = (
            math.inf if request.address is None or gateway in self.avoided else request.address
        )
        self._candidates = {
            name: seen for name, seen in self._candidates.items() if now < seen[1] + age_s
        } | {gateway: (address, now)}
        return all(address <= other for other, _ in self._candidates.values())

    def _grant(self, gateway: str, now: float) -> bool:
        self._holder, self._expires = gateway, now + LEASE_S
        return True
