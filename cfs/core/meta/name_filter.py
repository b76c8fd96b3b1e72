"""A Bloom filter of file names that uses two bytes per name.

The filter grows in layers, each a power of two of bits and twice as long as the previous one. With
16 bits and 4 probes per name, the false positive rate is about 1 in 400 per layer. Names cannot be
removed.
"""

from __future__ import annotations

from cfs.core.meta.keys import name_hash

FIRST_BITS = 18
BITS_PER_NAME = 16
PROBES = 4
_STEP_SHIFT = 29


class NameFilter:
    """A Bloom filter of file names evicted from a directory cache, which may still exist.

    They must not be reported as absent.
    """

    __slots__ = ("_layers", "_remaining")

    def __init__(self) -> None:
        self._layers: list[bytearray] = []
        self._remaining = 0

    def add(self, name: bytes) -> None:
        """Add a file name to the Bloom filter."""
        if not self._remaining:
            bits = FIRST_BITS + len(self._layers)
            self._layers.append(bytearray(1 << (bits - 3)))
            self._remaining = (1 << bits) // BITS_PER_NAME
        self._remaining -= 1
        layer = self._layers[-1]
        at, step, mask = _probes(name, layer)
        for _ in range(PROBES):
            layer[at >> 3] |= 1 << (at & 7)
            at = (at + step) & mask

    def __contains__(self, name: bytes) -> bool:
        """Return whether the Bloom filter may contain a name; False is definite."""
        return any(_has(layer, name) for layer in self._layers)


def _has(layer: bytearray, name: bytes) -> bool:
    at, step, mask = _probes(name, layer)
    for _ in range(PROBES):
        if not layer[at >> 3] & (1 << (at & 7)):
            return False
        at = (at + step) & mask
    return True


def _probes(name: bytes, layer: bytearray) -> tuple[int, int, int]:
    """Return a name's Bloom filter probes: first bit position, step, and the layer's bit mask."""
    mask = (len(layer) << 3) - 1
    hashed = name_hash(name)
    return hashed & mask, (hashed >> _STEP_SHIFT) | 1, mask
