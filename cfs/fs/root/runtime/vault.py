"""Wraps and unwraps the root Raft group's secrets, such as the CA key and the volume keys.

Every metadata node has the master key; the root group's log and state hold only wrapped secrets.
The CA secret is a msgpack array [key, certificate, other trusted certificates], each in PEM.

During a master key rotation (`master`), both keys are tried for unwrapping. New secrets are wrapped
with the key that unwraps the CA secret.
"""

from __future__ import annotations

from collections.abc import Callable, Container

import msgspec
import trio

from cfs.core.data.chunking import SEED_BYTES
from cfs.core.errors import Corrupt, NotFound
from cfs.core.ids import ALL_VOLUMES
from cfs.core.kv import Reader
from cfs.core.root import records
from cfs.core.root.machine import read_secret, read_volume_keys
from cfs.core.root.records import volume_key_name
from cfs.net.certificates import Authority
from cfs.net.ports import Entropy
from cfs.net.wrapping import unwrap, wrap

VOLUME_KEY_BYTES = 32
SECRET_CUTS = "cuts"  # noqa: S105 - a name
_AUTHORITY_PURPOSE = "authority-key"
_NEXT_PURPOSE = "authority-key-next"


class Vault:
    """Wraps and unwraps secrets with the master key."""

    def __init__(
        self,
        master_key: bytes,
        entropy: Entropy,
        *,
        state: Callable[[], Reader | None] = lambda: None,
    ) -> None:
        """`state` returns this node's copy of the root group's state, for a rotation."""
        self.master_key = master_key
        """This node's current master key."""
        self.next_key = b""
        """The next master key during a rotation; otherwise empty."""
        self.changing = trio.Lock()
        """The lock held during a read-modify-write of a secret."""
        self._entropy = entropy
        self._state = state
        self._authority: tuple[bytes, Authority] | None = None
        self._keys: dict[int, tuple[bytes, bytes]] = {}

    def authority(self, state: Reader) -> Authority:
        """Unwrap the current CA. Raises NotFound, Corrupt."""
        blob = read_secret(state, records.SECRET_CA)
        if self._authority is None or self._authority[0] != blob:
            self._authority = (blob, self._open(blob, _AUTHORITY_PURPOSE))
        return self._authority[1]

    def next_authority(self, state: Reader) -> Authority:
        """Unwrap the next CA of a rotation. Raises NotFound if none was created."""
        return self._open(read_secret(state, records.SECRET_CA_NEXT), _NEXT_PURPOSE)

    def wrap_authority(self, authority: Authority, *, following: bool = False) -> bytes:
        """Encrypt a CA's key and certificate under the master key, for storage.

        With `following`, it is wrapped as the next CA of a rotation.
        """
        packed = msgspec.msgpack.encode([authority.key, authority.certificate, authority.others])
        return self._wrap(packed, _NEXT_PURPOSE if following else _AUTHORITY_PURPOSE)

    def volume_keys(self, state: Reader, volume: int = ALL_VOLUMES) -> dict[int, bytes]:
        """Return the unwrapped keys of one volume or all, by version. Raises NotFound, Corrupt."""
        wrapped = read_volume_keys(state, volume)
        for version, blob in wrapped.items():
            cached = self._keys.get(version)
            if cached is None or cached[0] != blob:
                key = self._unwrap(blob, _volume_purpose(version))
                self._keys[version] = (blob, key)
        if volume == ALL_VOLUMES:
            self._keys = {version: self._keys[version] for version in wrapped}
        return {version: self._keys[version][1] for version in wrapped}

    def forget_keys(self, secrets: Container[str]) -> None:
        """Drop the unwrapped volume keys that are no longer among these secrets."""
        self._keys = {v: key for v, key in self._keys.items() if volume_key_name(v) in secrets}

    def new_volume_key(self, version: int) -> bytes:
        """Create a volume key and return it wrapped."""
        return self._wrap(self._entropy.random_bytes(VOLUME_KEY_BYTES), _volume_purpose(version))

    def wrap_named(self, name: str, secret: bytes) -> bytes:
        """Encrypt a named secret under the master key, for storage in the root Raft group."""
        return self._wrap(secret, _named_purpose(name))

    def unwrap_named(self, state: Reader, name: str) -> bytes:
        """Read and unwrap a named secret. Raises NotFound, Corrupt."""
        return self.unwrap_blob(name, read_secret(state, name))

    def unwrap_blob(self, name: str, blob: bytes) -> bytes:
        """Unwrap the result of `wrap_named`. Raises Corrupt."""
        return self._unwrap(blob, _named_purpose(name))

    def wrap_volume_key(self, version: int, key: bytes) -> bytes:
        """Wrap a volume key that another site created."""
        return self._wrap(key, _volume_purpose(version))

    def new_cuts(self, seed: int = 0) -> bytes:
        """Wrap a new cluster's chunking seed: the primary site's `seed`, or a random one."""
        random = self._entropy.random_bytes(SEED_BYTES)
        return self.wrap_named(SECRET_CUTS, seed.to_bytes(SEED_BYTES, "big") if seed else random)

    def cuts(self, state: Reader) -> int:
        """Return the chunking seed; 0 for a cluster created by an earlier release."""
        try:
            return int.from_bytes(self.unwrap_named(state, SECRET_CUTS), "big")
        except NotFound:
            return 0

    # --- master keys

    def unwrapping_key(self, name: str, blob: bytes) -> bytes | None:
        """Return the master key that unwraps a secret, or None if neither key does."""
        keys = (self.master_key, self.next_key)
        return next((key for key in keys if key and self.can_unwrap(key, name, blob)), None)

    @staticmethod
    def can_unwrap(master_key: bytes, name: str, blob: bytes) -> bool:
        """Return whether a master key unwraps a secret."""
        try:
            unwrap(master_key, blob, purpose=_purpose_of(name))
        except Corrupt:
            return False
        return True

    def rewrap(self, name: str, blob: bytes, master_key: bytes) -> bytes:
        """Return a secret rewrapped with another master key. Raises Corrupt."""
        purpose = _purpose_of(name)
        secret = self._unwrap(blob, purpose)
        return wrap(master_key, secret, purpose=purpose, entropy=self._entropy)

    def _wrapping_key(self) -> bytes:
        """Return the master key with which new secrets are wrapped."""
        state = self._state() if self.next_key else None
        if state is None:
            return self.master_key
        return self.unwrapping_key(records.SECRET_CA, read_secret(state, records.SECRET_CA)) or b""

    def _unwrap(self, blob: bytes, purpose: str) -> bytes:
        try:
            return unwrap(self.master_key, blob, purpose=purpose)
        except Corrupt:
            if not self.next_key:
                raise
        return unwrap(self.next_key, blob, purpose=purpose)

    def _open(self, blob: bytes, purpose: str) -> Authority:
        packed = self._unwrap(blob, purpose)
        key, certificate, others = msgspec.msgpack.decode(packed, type=list[bytes])
        return Authority(key=key, certificate=certificate, others=others)

    def _wrap(self, secret: bytes, purpose: str) -> bytes:
        return wrap(self._wrapping_key(), secret, purpose=purpose, entropy=self._entropy)


def _named_purpose(name: str) -> str:
    return f"named/{name}"


def _volume_purpose(version: int) -> str:
    return f"volume-key/{version}"


def _purpose_of(name: str) -> str:
    """Return the key-wrapping context string for a secret's name."""
    purpose = {records.SECRET_CA: _AUTHORITY_PURPOSE, records.SECRET_CA_NEXT: _NEXT_PURPOSE}
    if name in purpose:
        return purpose[name]
    prefix, _, version = name.partition("/")
    if prefix == "volume" and version.isdecimal() and name == volume_key_name(int(version)):
        return _volume_purpose(int(version))
    return _named_purpose(name)
