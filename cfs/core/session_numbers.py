"""Unguessable session ids, each issued by the cluster-control Raft group to one cluster member.

    bits 62..30  count  never reused
    bits 29..0   proof  keyed hash of the count and of the role and name in the member's certificate

Every metadata node has the key, so any shard leader can verify a session's owner locally. An id
below 2^30 is a bare count from an older root leader; its owner is known only where the session was
opened before.
"""

from __future__ import annotations

from blake3 import blake3

PROOF_BITS = 30
NUMBER_MAX = (1 << 63) - 1
_CONTEXT = "cfs 2026 master key: session numbers"


def session_key(master_key: bytes) -> bytes:
    """Derive the key for session ids from the cluster's original master key.

    It does not change when the master key is rotated, because sessions outlive a rotation.
    """
    return blake3(master_key, derive_key_context=_CONTEXT).digest()


class SessionNumbers:
    """Generates and verifies session ids."""

    def __init__(self, master_key: bytes = b"", *, key: bytes = b"") -> None:
        """Set up the key that makes client session ids unguessable.

        Pass the cluster's original master key, or the key derived by `session_key`.
        """
        self._key = key or session_key(master_key)

    def make(self, count: int, role: str, name: str) -> int:
        """Build a client session id from a counter and a MAC over its owner's role and name."""
        return count << PROOF_BITS | self._proof(count, role, name)

    def belongs(self, session: int, role: str, name: str, *, proven: bool = False) -> bool:
        """Return whether a client session id can belong to this role and name.

        With `proven`, a bare count cannot.
        """
        if not 0 < session <= NUMBER_MAX:
            return False
        count = session >> PROOF_BITS
        return session == self.make(count, role, name) if count else not proven

    def _proof(self, count: int, role: str, name: str) -> int:
        message = b"%d %s %s" % (count, role.encode(), name.encode())
        digest = blake3(message, key=self._key).digest(8)
        return int.from_bytes(digest, "big") >> (64 - PROOF_BITS)
