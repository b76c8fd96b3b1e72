"""Reads the small files and the master key of a metadata process for its mirror.

The mirror must not take over their damage. So a file that has vanished, fails its check, or has
changed without being written counts with its last intact contents, and is reported.

The master key is not mirrored. Its successor is, during a rotation: the secrets then need the new
key, while the copies open with the old one, which is the only one that the operator can have.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from cryptography import x509

from cfs.core import levels
from cfs.core.errors import CfsError, Corrupt
from cfs.core.formats import has_check
from cfs.fs.disk.whole import write_whole
from cfs.fs.membership import envelope, moves
from cfs.fs.membership.directory import NEXT_KEY, SAVED_KEY, decode_map
from cfs.fs.meta.log import log_owner
from cfs.fs.meta.mirror import history
from cfs.fs.meta.mirror.copies import describe
from cfs.fs.meta.mirror.survey import MasterKey
from cfs.fs.node import configuration
from cfs.net.certificates import is_signed_by
from cfs.net.identity import Identity
from cfs.net.wrapping import MASTER_KEY_BYTES

_CONSTANT = (
    log_owner.NOTE_NAME,
    f"wal/{log_owner.FILE_NAME}",
    f"state/{log_owner.STATE_NAME}",
)
_TEMPORARY = ("genesis", "moves", NEXT_KEY, SAVED_KEY)
_IDENTITY = ("identity/ca.pem", "identity/identity.pem")
MEMBER = "identity/member"
NAMES = (
    configuration.FILE_NAME,
    *_IDENTITY,
    MEMBER,
    "map",
    "session.key",
    "time.json",
    history.FILE_NAME,
    *_TEMPORARY,
    *_CONSTANT,
)
"""All that a start needs. The link to a second site is restored from the root group's state."""
_UNPARSABLE = (ValueError, x509.InvalidVersion, x509.DuplicateExtension)


class _Version(NamedTuple):
    data: bytes
    inode: int
    modified_ns: int


class MirroredFiles:
    """The small files in `directory`. Its methods block."""

    def __init__(self, directory: Path) -> None:
        self.damage: dict[str, str] = {}
        """The fault of each damaged file, by its relative path."""
        self._directory = directory
        self._intact: dict[str, _Version] = {}

    def read(self) -> dict[str, bytes] | None:
        """Return the last intact contents by relative path; None if a file never was intact."""
        damage = {}
        for name in NAMES:
            try:
                self._follow(name)
            except (CfsError, OSError, *_UNPARSABLE) as error:
                damage[name] = f"{self._directory / name} is damaged ({describe(error)})"
        self.damage = damage
        if "map" not in self._intact or damage.keys() - self._intact.keys():
            return None
        return {name: version.data for name, version in self._intact.items()}

    def repair(self) -> None:
        """Write the damaged files again, except the operator's configuration. Raises OSError."""
        self.read()
        for name in self.damage.keys() & self._intact.keys() - {configuration.FILE_NAME}:
            write_whole(self._directory / name, self._intact[name].data, mode=0o600)
        self.read()

    def _follow(self, name: str) -> None:
        known = self._intact.get(name)
        try:
            found = _read(self._directory / name)
        except FileNotFoundError:
            if known is not None and name not in _TEMPORARY:
                raise
            self._intact.pop(name, None)
            return
        if known is None or found.data != known.data:
            if known is not None and (name in _CONSTANT or _is_unwritten(found, known)):
                raise Corrupt("it has changed without being replaced")
            if known is not None and name == "session.key":  # only its envelope may change
                _require_same_contents(name, found.data, known.data)
            self._check(name, found.data)
        self._intact[name] = found

    def _check(self, name: str, data: bytes) -> None:
        if name == configuration.FILE_NAME:
            configuration.load(self._directory / name)
        elif name in _IDENTITY:
            _check_identity(Identity.load(self._directory / "identity"))
        elif name == "map":
            decode_map(data, name)
        elif name in ("session.key", "genesis"):
            envelope.unwrap(data, name)
        elif name == "moves":
            moves.decode(data, name)
        elif name == MEMBER and data[:1] != bytes([levels.OLDEST]) and not has_check(data):
            raise Corrupt("its checksum does not match")


class MasterKeyFile:
    """The master key in a node's directory. Raises OSError.

    A changed key counts only if the file has been replaced, and the key `is_in_use`. Unless the
    process checks the key of its start itself, that one is wrong too until it `is_in_use`.
    """

    def __init__(
        self, path: Path, is_in_use: Callable[[bytes], bool], *, checks_start: bool = True
    ) -> None:
        self.damage = ""
        self._path = path
        self._is_in_use = is_in_use
        self._checks_start = checks_start
        self._is_wrong = not checks_start
        self._is_replaced = False
        """Whether the intact key's file has gone. A later file may get its inode number again."""
        self._intact = _read(path)
        if len(self._intact.data) != MASTER_KEY_BYTES:
            raise Corrupt(f"{path} is no master key")

    def distrust(self) -> None:
        """Note that the key of the start is not the cluster's."""
        self._is_wrong = True

    def read(self) -> MasterKey:
        """Return the last intact key."""
        fault = ""
        if self._is_wrong and not self._checks_start:
            self._is_wrong = not self._is_in_use(self._intact.data)
        try:
            found = _read(self._path)
            if found.data == self._intact.data:
                self._intact, self._is_replaced = self._intact._replace(inode=found.inode), False
            else:
                self._is_replaced |= found.inode != self._intact.inode
                is_new = self._is_wrong or self._is_replaced
                if is_new and len(found.data) == MASTER_KEY_BYTES and self._is_in_use(found.data):
                    self._intact, self._is_wrong, self._is_replaced = found, False, False
                else:
                    fault = "it is not the key in use"
        except OSError as error:
            fault = describe(error)
        fault = fault or "it is not the cluster's key" * self._is_wrong
        self.damage = fault and f"{self._path} is damaged ({fault}): put the saved key there"
        return MasterKey(self._intact.data, self._intact.modified_ns // 10**9, self._is_wrong)


def _read(path: Path) -> _Version:
    with path.open("rb") as file:
        status = os.fstat(file.fileno())
        return _Version(file.read(), status.st_ino, status.st_mtime_ns)


def _is_unwritten(found: _Version, known: _Version) -> bool:
    return (found.inode, found.modified_ns) == (known.inode, known.modified_ns)


def _require_same_contents(name: str, data: bytes, known: bytes) -> None:
    if envelope.unwrap(data, name) != envelope.unwrap(known, name):
        raise Corrupt("its contents have changed")


def _check_identity(identity: Identity) -> None:
    identity.context(server=True)
    for pem in (identity.certificate, *identity.authorities):
        if not is_signed_by(ssl.PEM_cert_to_DER_cert(pem.decode()), identity.authorities):
            raise Corrupt("a certificate has a wrong signature")
