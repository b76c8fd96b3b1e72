"""Encryption and decryption of chunks under every version of the volume encryption key.

New chunks use the current version; existing chunks are decrypted with the version in their
reference. Many threads may use one instance at once.

The native engine does the work where it is available. If it fails, Python repeats the call, and
either succeeds or reports the exact error.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, TypeVar, cast

from cfs.core.api.meta import Extent
from cfs.core.api.store import ChunkRef
from cfs.core.data import digest, encryption, proof
from cfs.core.data.chunking import CHUNK_BYTES_MAX, Chunker, volume_seed
from cfs.core.data.frames import Bytes
from cfs.core.errors import Corrupt, Refused
from cfs.core.ids import ChunkId, volume_of_key

if TYPE_CHECKING:
    from cfs_engine import VolumeKey


@dataclass(frozen=True, slots=True)
class EncryptedChunk:
    """An encrypted chunk with the metadata needed to move and pack it without a key."""

    chunk_id: ChunkId
    key_version: int
    raw: int
    """The chunk's plaintext length."""
    blob: bytes


class _Keyed(Protocol):
    @property
    def key_version(self) -> int: ...


_K = TypeVar("_K", bound=_Keyed)


def by_volume(chunks: Iterable[_K]) -> dict[int, list[_K]]:
    """Group chunks or their references by volume.

    Clients choose chunk ids, so an id identifies a chunk only within one volume.
    """
    groups: dict[int, list[_K]] = {}
    for chunk in chunks:
        groups.setdefault(volume_of_key(chunk.key_version), []).append(chunk)
    return groups


class ChunkCipher:
    """Encrypts the chunks of one volume, and decrypts those of any volume whose keys it has."""

    def __init__(
        self,
        keys: Mapping[int, bytes],
        current: int,
        *,
        cuts: int = 0,
        engine: Callable[[bytes], VolumeKey | None] = lambda _key: None,
    ) -> None:
        """Set up chunk encryption from the versioned keys and the version for new data.

        `cuts` is the chunking seed. `engine` loads a key into the native engine.
        """
        self._engine = engine
        self.chunker = Chunker(cuts)
        self._subkeys: dict[int, digest.Subkeys] = {}
        self.native: dict[int, VolumeKey] = {}
        """The keys in the native engine, by version; empty without the engine."""
        self._newest: dict[int, int] = {}
        self._of_volumes: dict[int, ChunkCipher] = {}
        self.learn(keys)
        self._current = self._subkeys[current]
        self.current = current

    def of(self, volume: int) -> ChunkCipher:
        """Return the cipher that encrypts for a volume. Raises Refused without its key."""
        if volume == volume_of_key(self.current):
            return self
        version = self._newest.get(volume)
        if version is None:
            raise Refused(f"this client has no key of volume {volume}, which may have been removed")
        cipher = self._of_volumes.get(volume)
        if cipher is None or cipher.current != version:
            cipher = self._of_volumes[volume] = copy.copy(self)
            cipher.chunker = Chunker(volume_seed(self.chunker.seed, volume))
            cipher.current, cipher._current = version, self._subkeys[version]  # noqa: SLF001
        return cipher

    def encrypts_for(self, volume: int) -> bool:
        """Return whether a key of this volume is known."""
        return volume in self._newest

    def chunk_id(self, plain: bytes | bytearray | memoryview) -> ChunkId:
        """Compute a chunk's id under the current key."""
        return digest.chunk_id(self._current, plain)

    def split(self, pieces: Sequence[tuple[Bytes, bool]]) -> list[list[tuple[int, ChunkId]]]:
        """Return (length, id) for the chunks of each (data, whether the data ends there).

        If more data follows, a last chunk that it could extend is left out.
        """
        if key := self.native.get(self.current):
            with suppress(RuntimeError):
                return cast("list[list[tuple[int, ChunkId]]]", key.split(pieces, self.chunker.seed))
        return [self._split(memoryview(data), last=last) for data, last in pieces]

    def _split(self, data: memoryview, *, last: bool) -> list[tuple[int, ChunkId]]:
        chunks = []
        at = 0
        for length in self.chunker.cut(data):
            if last or at + length < len(data) or length == CHUNK_BYTES_MAX:
                chunks.append((length, self.chunk_id(data[at : at + length])))
            at += length
        return chunks

    def encrypt(
        self,
        plain: bytes | bytearray | memoryview,
        chunk_id: ChunkId | None = None,
        *,
        fast: bool = False,
        framed: bool = False,
    ) -> EncryptedChunk:
        """Compress and encrypt a chunk of 1 to `CHUNK_BYTES_MAX` bytes.

        Pass `chunk_id` if it is already known. `fast` trades compression ratio for speed and does
        not affect decryption. `framed` requires the feature level `levels.FRAMES`.
        """
        name = self.chunk_id(plain) if chunk_id is None else chunk_id
        return self.encrypt_all([(plain, name)], fast=fast, framed=framed)[0]

    def encrypt_all(
        self, chunks: Sequence[tuple[Bytes, ChunkId]], *, fast: bool, framed: bool
    ) -> list[EncryptedChunk]:
        """Compress and encrypt each (plaintext, id), as `encrypt` does."""
        assert all(0 < len(plain) <= CHUNK_BYTES_MAX for plain, _ in chunks)
        blobs = self._blobs(chunks, fast=fast, framed=framed)
        return [
            EncryptedChunk(name, self.current, len(plain), blob)
            for (plain, name), blob in zip(chunks, blobs, strict=True)
        ]

    def _blobs(
        self, chunks: Sequence[tuple[Bytes, ChunkId]], *, fast: bool, framed: bool
    ) -> list[bytes]:
        if key := self.native.get(self.current):
            with suppress(RuntimeError):
                return key.encrypt(chunks, fast=fast, framed=framed)
        return [
            encryption.encrypt(self._current, name, plain, fast=fast, framed=framed)
            for plain, name in chunks
        ]

    def decrypt(
        self, chunk_id: bytes, key_version: int, raw: int, blob: bytes | bytearray | memoryview
    ) -> bytes:
        """Decrypt and verify a chunk. Raises Corrupt, also if its key version is missing."""
        if not 0 < raw <= CHUNK_BYTES_MAX:
            raise Corrupt(f"chunk {chunk_id.hex()[:16]}: plaintext length {raw} is out of range")
        keys = self._subkeys.get(key_version)
        if keys is None:
            raise Corrupt(
                f"chunk {chunk_id.hex()[:16]}: encrypted with key version "
                f"{key_version}, which this process does not have; mount again to fetch "
                "the keys"
            )
        if key := self.native.get(key_version):
            with suppress(ValueError, RuntimeError):
                return key.decrypt((chunk_id, raw, len(blob), b""), 0, raw, blob)
        return encryption.decrypt(keys, chunk_id, raw, blob)

    def decrypt_frames(self, extent: Extent, wanted: range, data: Bytes) -> list[bytes]:
        """Decrypt and verify some frames of a chunk whose key is known. Raises Corrupt."""
        keys = self._subkeys[extent.key_version]
        return encryption.decrypt_frames(
            keys, extent.chunk_id, extent.raw, extent.frames, wanted, data
        )

    def authenticates(self, ref: ChunkRef, blob: bytes | bytearray | memoryview) -> bool:
        """Return whether encrypted bytes authenticate as the chunk that a reference names.

        Raises Newer.
        """
        keys = self._subkeys.get(ref.key_version)
        if keys is None or not 0 < ref.raw <= CHUNK_BYTES_MAX:
            return False
        try:
            encryption.verify(keys, ref.chunk_id, ref.raw, blob)
        except Corrupt:
            return False
        return True

    def prove(self, ref: ChunkRef) -> ChunkRef:
        """Return a chunk reference with its MAC added, if its encryption key is available."""
        keys = self._subkeys.get(ref.key_version)
        return ref if keys is None else proof.prove(keys, ref)

    def is_proved(self, ref: ChunkRef) -> bool:
        """Return whether a chunk reference has a valid MAC made with the volume encryption key.

        That shows that a holder of the volume key published it.
        """
        keys = self._subkeys.get(ref.key_version)
        return keys is not None and proof.is_proved(keys, ref)

    def learn(self, keys: Mapping[int, bytes]) -> None:
        """Add key versions, without changing the key for new data of this cipher's own volume."""
        for version in keys.keys() - self._subkeys.keys():
            volume = volume_of_key(version)
            self._newest[volume] = max(version, self._newest.get(volume, 0))
            self._subkeys[version] = digest.derive(keys[version])
            if key := self._engine(keys[version]):
                self.native[version] = key

    def knows(self, key_version: int) -> bool:
        """Return whether chunks of this key version can be decrypted."""
        return key_version in self._subkeys
