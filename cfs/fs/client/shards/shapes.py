"""Validates that a metadata shard's result matches the operation that was sent.

Callers rely on the attribute order that `meta.OpResult` specifies, with the changed inode first. A
result that violates it fails its own operation and no other.
"""

from __future__ import annotations

from typing import Any

from cfs.core.api import meta
from cfs.core.errors import CfsError
from cfs.core.meta.operations import OPERATIONS


def checked(op: Any, result: meta.OpResult, shard: int) -> meta.OpResult:
    """Return a metadata shard's reply, or an error if its fields do not fit the operation sent."""
    if result.error is not None or fits(op, result, shard):
        return result
    name = type(op).__name__
    error = CfsError(f"{name}: shard {shard} returned an unexpected result; check its leader's log")
    return meta.OpResult(error=error.to_wire())


def fits(op: Any, result: meta.OpResult, shard: int) -> bool:
    """Return whether a successful result has the fields that the metadata operation requires."""
    return OPERATIONS[type(op)].is_answer(op, result, shard)
