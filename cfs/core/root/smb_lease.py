"""Chooses the one gateway that serves the SMB-only shares.

Samba keeps the SMB leases and locks of those shares in its own memory, so two gateways would let
their clients cache and overwrite the same file. The lease goes to the gateway with the lowest
service address, so that clients can always use that address; otherwise it stays where it is.

The state is not replicated. A new root leader grants the lease only to a gateway that is still
serving under it, until any lease of the previous leader must have expired.
"""

from __future__ import annotations

import math

from cfs.core.api.smb import LEASE_S, Poll


class SmbLease:
    """Tracks which gateway has the exclusive right to serve the shares marked SMB-only.

    It is kept on the leader of the root Raft group.
    """

    def __init__(self) -> None:
        self._term = -1
        self._holder: str | None = None
        self._expires = 0.0
        self._candidates: dict[str, tuple[float, float]] = {}
        """Each SMB gateway's lowest floating IP address and the time of its last poll."""

    def poll(self, gateway: str, request: Poll, *, term: int, now: float) -> bool:
        """Return whether the polling gateway gets the exclusive lease on SMB-only shares.

        The lease lasts for the next `LEASE_S` seconds.
        """
        if term != self._term:
            self._term, self._holder, self._expires = term, None, now + LEASE_S
        if self._holder is None and request.holding:
            self._holder = gateway
        address = math.inf if request.address is None else request.address
        self._candidates = {
            name: seen for name, seen in self._candidates.items() if now < seen[1] + LEASE_S
        } | {gateway: (address, now)}
        if any(other < address for other, _ in self._candidates.values()):
            if gateway == self._holder and not request.holding:
                self._expires = now
            return False
        if gateway != self._holder and now < self._expires:
            return False
        self._holder, self._expires = gateway, now + LEASE_S
        return True
