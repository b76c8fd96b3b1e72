"""Seeds and variants of a test: `make test` runs the first few, `make acceptance` all."""

from __future__ import annotations

from typing import Any

import pytest

from tools.acceptance import tree
from tools.shell import TOP, BuildError

FAST = 2


def commit_seed() -> int:
    """Return a seed derived from the commit's code, or 1 outside a git checkout."""
    try:
        return int(tree.committed_id(TOP)[:8], 16)
    except BuildError:
        return 1


def rare(*values: Any) -> list[Any]:
    """Return parameters that only `make acceptance` runs."""
    return [pytest.param(value, marks=pytest.mark.acceptance) for value in values]


def rotating(*values: Any) -> list[Any]:
    """Return parameters that only `make rotation` runs."""
    return [pytest.param(value, marks=pytest.mark.rotation) for value in values]


def seeds(count: int) -> list[Any]:
    """Return `count` seeds to parametrize a test with."""
    return [*range(FAST), *rare(*range(FAST, count))]
