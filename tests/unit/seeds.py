"""Seeds of a randomised test: `make test` runs the first few, `make acceptance` the others."""

from __future__ import annotations

from typing import Any

import pytest

FAST = 3


def seeds(count: int) -> list[Any]:
    """Return `count` seeds to parametrize a test with."""
    return [
        *range(FAST),
        *(pytest.param(n, marks=pytest.mark.acceptance) for n in range(FAST, count)),
    ]
