"""Shared tools for decoder tests: strategies for corrupted input, and a CPU time limit."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st

FUZZ = int(os.environ.get("CFS_FUZZ", "0"))
"""Set by `make fuzz`: draw new random input, and this many times as much of it."""


def examples(count: int) -> settings:
    """Return the settings of a decoder test that normally tries `count` fixed examples."""
    return settings(
        max_examples=count * (FUZZ or 1),
        deadline=None,
        derandomize=not FUZZ,
        database=None,
        print_blob=True,
        suppress_health_check=[HealthCheck.too_slow],
    )


seeded = examples(60)
DIGITS = "9" * 5000
"""A number with more digits than `int` accepts."""
ODD = (
    b"",
    b"\0",
    b"\r\n",
    b"\n",
    b" ",
    b"\xff",
    "\u20ac".encode(),
    b"%ff",
    b"%0d%0a",
    b"%00",
    b"-1",
    b"0",
    b"9" * 25,
    DIGITS.encode(),
    b"/",
    b"..",
    b"*",
    b'"',
    b"\\",
    b"[",
    b"<",
    b"&",
    b";",
    b",",
)
"""Byte sequences that commonly break text parsers."""

json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda v: st.lists(v, max_size=3) | st.dictionaries(st.text(max_size=4), v, max_size=3),
    max_leaves=4,
)


def spliced(good: bytes, odd: Sequence[bytes] = ODD) -> st.SearchStrategy[bytes]:
    """Return a Hypothesis strategy that replaces up to three byte ranges of a valid input."""
    put = st.sampled_from(odd) | st.binary(max_size=3)
    change = st.tuples(st.sampled_from(range(len(good) + 1)), st.sampled_from([0, 1, 4, 999]), put)

    def splice(changes: list[tuple[int, int, bytes]]) -> bytes:
        data = bytearray(good)
        for at, length, other in changes:
            data[at : at + length] = other
        return bytes(data)

    return st.lists(change, max_size=3).map(splice)


@contextmanager
def quickly(seconds: float = 1.0) -> Iterator[None]:
    """Fail if the block uses more than `seconds` of this process's CPU time."""
    begun = time.process_time()
    yield
    assert time.process_time() - begun < seconds
