"""The commands that rotate and retire the keys of volumes other than the default one.

A version names one key for ever, at both sites and in backups. So only the primary site creates
keys, and a metadata restore skips the versions that may have been given out since its backup.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import ClassVar

from cfs.core import levels
from cfs.core.api.volumes import Phase
from cfs.core.errors import Refused, Retryable
from cfs.core.ids import DEFAULT_VOLUME, counter_of_key, first_key_version, volume_of_key
from cfs.core.kv import Reader, Writer, prefix_end
from cfs.core.root import records, volumes
from cfs.core.root.command import Command

KEYS_MAX = 100_000
"""The most keys of all volumes together. Gateways fetch them in one reply of about 4 MB."""
KEYS_PER_COMMAND = 512
_PREFIX = records.SECRET_PREFIX + records.VOLUME_KEYS.encode()


class RotateKeys(Command, frozen=True, kw_only=True, tag="rotatekeys"):
    """Add wrapped keys by version, each the next of its volume. Removed volumes are skipped."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    keys: dict[int, bytes]


class RetireOldKeys(Command, frozen=True, kw_only=True, tag="retireold"):
    """Delete the keys that are older than one of these versions, in that version's volume."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    floors: tuple[int, ...]


def versions(kv: Reader) -> dict[int, list[int]]:
    """Return the key versions of each volume except the default one, oldest first."""
    found: dict[int, list[int]] = {}
    for key, _ in kv.scan(_key(first_key_version(DEFAULT_VOLUME + 1)), prefix_end(_PREFIX)):
        version = int(key[len(_PREFIX) :])
        found.setdefault(volume_of_key(version), []).append(version)
    return found


def version_after(newest: int, least_counter: int) -> int:
    """Return the version of a volume's next key. Raises Refused if it has had the last."""
    version = max(newest + 1, newest - counter_of_key(newest) + least_counter)
    if volume_of_key(version) != volume_of_key(newest):
        raise Refused(
            f"volume {volume_of_key(newest)} has had all the keys that it can have: copy its "
            "files into a new volume"
        )
    return version


def put(kv: Writer, version: int, blob: bytes) -> None:
    """Store a wrapped key."""
    records.put_secret(kv, records.volume_key_name(version), blob)


def delete(kv: Writer, unwanted: Iterable[int]) -> None:
    """Delete keys by version."""
    for version in unwanted:
        kv.delete(_key(version))


def rotate(kv: Writer, command: RotateKeys) -> int:
    """Apply `RotateKeys`, and return the number of keys added."""
    known = versions(kv)
    if sum(map(len, known.values())) + len(command.keys) > KEYS_MAX:
        raise Refused(
            f"the volumes have reached the limit of {KEYS_MAX} keys: retire the old ones with "
            "cfs key rotate --volume NAME --reseal, or remove volumes"
        )
    added = {}
    for version, blob in command.keys.items():
        volume = volumes.find(kv, volume_of_key(version))
        if volume is None or volume.phase == Phase.REMOVING:
            continue
        if version <= max(known.get(volume.number, ()), default=0):
            raise Retryable(f"the key of the volume {volume.name} was rotated meanwhile")
        added[version] = blob
    for version, blob in added.items():
        put(kv, version, blob)
    if added:
        volumes.announce(kv)
    return len(added)


def retire(kv: Writer, command: RetireOldKeys) -> int:
    """Apply `RetireOldKeys`, and return the number of keys deleted."""
    known = versions(kv)
    old = [
        version
        for floor in command.floors
        for version in known.get(volume_of_key(floor), [])[:-1]
        if version < floor
    ]
    delete(kv, old)
    if old:
        volumes.announce(kv)
    return len(old)


def _key(version: int) -> bytes:
    return records.SECRET_PREFIX + records.volume_key_name(version).encode()
