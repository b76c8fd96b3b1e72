"""Linearizes one file's operations without copying the file at every step.

The search sees the file as a *sketch*: its size and its bytes at sampled offsets. An operation's
effect on a sketch depends only on the sketch, so if no order fits the sketches, none fits the
files. An order that fits is replayed on the full file, and offsets at which a read differs are
added to the sketch.
"""

from __future__ import annotations

import bisect
from collections.abc import Sequence

from tests.sim.history import Op
from tests.sim.linear import Undecided, explain
from tests.sim.models import file_step

ROUNDS_MAX = 200
OFFSETS_PER_ROUND = 8
"""How many more file offsets the sampling linearizability checker tracks on each retry.

A single one reveals little in repetitive data.
"""

Sketch = tuple[int, bytes]


class _Model:
    """The sequential model of a file reduced to its size and sampled bytes."""

    def __init__(self, offsets: Sequence[int]) -> None:
        self._offsets = offsets
        self._patches: dict[tuple[int, int], tuple[int, int, bytes]] = {}
        self._reads: dict[int, Sketch | None] = {}

    def _sample(self, data: bytes, offset: int, key: int) -> tuple[int, int, bytes]:
        """Return which sampled file offsets `data` at `offset` covers, and its bytes there."""
        patch = self._patches.get((key, offset))
        if patch is None:
            low = bisect.bisect_left(self._offsets, offset)
            high = bisect.bisect_left(self._offsets, offset + len(data))
            sample = bytes(data[position - offset] for position in self._offsets[low:high])
            patch = self._patches[key, offset] = (low, high, sample)
        return patch

    def _sketch(self, data: bytes, key: int) -> Sketch:
        sample = self._sample(data, 0, key)[2]
        return len(data), sample + bytes(len(self._offsets) - len(sample))

    def _read_sketch(self, op: Op) -> Sketch | None:
        status, data = op.result or ("unknown", None)
        return self._sketch(data, op.index) if status == "ok" else None

    def step(self, state: Sketch, op: Op) -> Sketch | None:
        size, sample = state
        match op.kind:
            case "read":
                if op.index not in self._reads:
                    self._reads[op.index] = self._read_sketch(op)
                return state if self._reads[op.index] == state else None
            case "replace":
                return self._sketch(op.args[0], op.index)
            case "truncate":
                kept = bisect.bisect_left(self._offsets, op.args[0])
                return op.args[0], sample[:kept] + bytes(len(sample) - kept)
            case "write" | "append":
                offset, data = op.args if op.kind == "write" else (size, op.args[0])
                low, high, new = self._sample(data, offset, op.index)
                return max(size, offset + len(data)), sample[:low] + new + sample[high:]
        raise AssertionError(op.kind)


def explain_file(ops: Sequence[Op]) -> list[Op] | None:
    """Return a linearization of a file's operations, or None. Raises Undecided."""
    offsets = {0}
    for op in ops:
        if op.kind == "write":
            offsets |= {op.args[0], op.args[0] + len(op.args[1])}
    for _ in range(ROUNDS_MAX):
        model = _Model(sorted(offsets))
        order = explain(ops, (0, bytes(len(offsets))), model.step)
        if order is None:
            return None
        differing = _differing(order)
        if not differing:
            return order
        offsets |= differing
    raise Undecided(f"{len(ops)} operations")


def _differing(order: Sequence[Op]) -> set[int]:
    """Replay a file's operations; return some offsets at which the first wrong read differs."""
    state = b""
    for op in order:
        after = file_step(state, op)
        if after is None:
            assert op.result is not None
            offsets = [
                n for n, (a, b) in enumerate(zip(state, op.result[1], strict=True)) if a != b
            ]
            return set(offsets[:: max(1, len(offsets) // OFFSETS_PER_ROUND)])
        state = after
    return set()
