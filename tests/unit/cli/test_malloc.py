"""Reference cycles are collected when a process's memory use has grown."""

import gc
import weakref

import pytest
import trio

from cfs.fs.node import malloc
from cfs.fs.node.malloc import DATA, GROWN_BYTES, trim_periodically

TRIM_S = 0.05


class Ring:
    def __init__(self) -> None:
        self.itself = self


def test_cycles_are_collected_when_memory_has_grown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(malloc, "_trim", lambda _kept_bytes: None)
    monkeypatch.setattr(malloc, "TRIM_S", TRIM_S)
    used = [100 << 20]

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trim_periodically, DATA, lambda: used[0])
            await trio.sleep(TRIM_S / 2)
            ring = weakref.ref(Ring())
            await trio.sleep(TRIM_S)
            assert ring() is not None, "no collection without growth"
            used[0] += GROWN_BYTES + 1
            await trio.sleep(TRIM_S)
            assert ring() is None
            ring = weakref.ref(Ring())
            await trio.sleep(TRIM_S)
            assert ring() is not None, "growth counts from the last collection"
            nursery.cancel_scope.cancel()

    gc.disable()
    try:
        trio.run(main)
    finally:
        gc.enable()
