"""The commands that remove a volume, and the record of the volumes whose keys are destroyed.

The secondary site destroys a volume's keys only on the evidence of that record. A volume that is
merely absent may have been lost in a metadata restore, and local snapshots may have its only copy.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import ClassVar

import msgspec
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.volumes import Phase, Volume
from cfs.core.errors import NotFound, Refused
from cfs.core.kv import Reader, Writer
from cfs.core.root import records, volume_keys, volumes
from cfs.core.root.command import Command
from cfs.core.root.records import CertificateRecord, TokenRecord, number_key

REMOVED_KEY = b"V"


class Removed(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The volumes whose keys are destroyed: bit N, little endian, is volume N. At most 8 KiB."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    bits: bytes = b""

    def __contains__(self, number: int) -> bool:
        return number < 8 * len(self.bits) and bool(self.bits[number // 8] >> number % 8 & 1)

    @property
    def highest(self) -> int:
        """The highest number among these volumes, or 0."""
        return max(0, int.from_bytes(self.bits, "little").bit_length() - 1)


class CloseVolume(Command, frozen=True, kw_only=True, tag="closevolume"):
    """Begin a volume's removal, and revoke its tenants' certificates and tokens."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    number: int


class DestroyKeys(Command, frozen=True, kw_only=True, tag="destroykeys"):
    """Delete the keys of a closed volume."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    number: int


class ForgetVolume(Command, frozen=True, kw_only=True, tag="forgetvolume"):
    """Delete the record of a volume without keys and files, which frees its name."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    number: int


def removed(kv: Reader) -> Removed:
    """Return the volumes whose keys are destroyed."""
    return records.get(kv, Removed, REMOVED_KEY) or Removed()


def close(kv: Writer, command: CloseVolume) -> int:
    """Apply `CloseVolume`, and return the number of members that it revokes."""
    volumes.put(kv, replace(_require(kv, command.number), phase=Phase.REMOVING))
    return revoke_tenants(kv, {command.number})


def destroy_keys(kv: Writer, command: DestroyKeys) -> int:
    """Apply `DestroyKeys`, and return the number of keys deleted."""
    volume = _require(kv, command.number)
    if volume.phase != Phase.REMOVING:
        raise Refused(f"the volume {volume.name} is in use: run cfs volume remove {volume.name}")
    versions = volume_keys.versions(kv).get(volume.number, [])
    volume_keys.delete(kv, versions)
    bits = int.from_bytes(removed(kv).bits, "little") | 1 << volume.number
    record = Removed(bits=bits.to_bytes((bits.bit_length() + 7) // 8, "little"))
    kv.put(REMOVED_KEY, records.encode(record))
    revoke_tenants(kv, {volume.number})  # one may have renewed its certificate meanwhile
    volumes.announce(kv)
    return len(versions)


def forget(kv: Writer, command: ForgetVolume) -> int:
    """Apply `ForgetVolume`."""
    if command.number not in removed(kv):
        raise Refused(f"volume {command.number} still has its keys: run cfs volume remove again")
    kv.delete(number_key(volumes.PREFIX, command.number))
    volumes.announce(kv)
    return 0


def revoke_tenants(kv: Writer, numbers: Collection[int] | Removed) -> int:
    """Revoke the certificates and tokens that are confined to some volumes; count the members.

    The caller announces the change, which publishes the revocations too.
    """
    members = set()
    for certificate in records.get_all(kv, CertificateRecord, records.CERTIFICATE_PREFIX):
        if certificate.scope.volume in numbers and not certificate.revoked:
            records.put_certificate(kv, replace(certificate, revoked=True))
            members.add((certificate.role, certificate.name))
    for token in records.get_all(kv, TokenRecord, records.TOKEN_PREFIX):
        if token.scope.volume in numbers and not token.revoked:
            records.put_token(kv, replace(token, revoked=True))
    return len(members)


def _require(kv: Reader, number: int) -> Volume:
    volume = volumes.find(kv, number)
    if volume is None:
        raise NotFound("the volume was removed meanwhile; see cfs volume list")
    return volume


records.add_kind(Removed)
