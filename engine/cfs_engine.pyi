"""The native data path of CFS."""

from collections.abc import Sequence
from typing import TypeAlias, final

_Buffer: TypeAlias = bytes | bytearray | memoryview

VERSION: str
INTERFACE: int

@final
class VolumeKey:
    """One version of the volume key. A panic in a method raises RuntimeError."""

    def __new__(cls, key: bytes) -> VolumeKey: ...
    def split(
        self, pieces: Sequence[tuple[_Buffer, bool]], seed: int
    ) -> list[list[tuple[int, bytes]]]:
        """Return (length, id) for the chunks of each (data, whether the data ends there)."""
    def encrypt(
        self, chunks: Sequence[tuple[_Buffer, bytes]], *, fast: bool, framed: bool
    ) -> list[bytes]:
        """Compress and encrypt each (plaintext, id)."""
    def decrypt(
        self, chunk: tuple[bytes, int, int, bytes], start: int, stop: int, data: _Buffer
    ) -> bytes:
        """Return plaintext `[start, stop)` of a chunk, given as (id, raw, stored, frame index).

        `data` holds the frames of that range, or the whole chunk if the range touches every frame
        or there is no index. Raises ValueError.
        """
