"""Whether a shard's answer is one to the operation that was sent.

What follows an answer takes its attributes as they were promised (`meta.OpResult`): those of the
inode that was changed come first. An answer that does not keep to that fails its operation, and
nothing else here.
"""

from __future__ import annotations

from typing import Any

from cfs.core.api import meta
from cfs.core.errors import CfsError
from cfs.core.meta.operations import OPERATIONS


def checked(op: Any, result: meta.OpResult, shard: int) -> meta.OpResult:
    """Give the answer as it is, or a failure in its place when it does not fit the operation."""
    if result.error is not None or fits(op, result, shard):
        return result
    name = type(op).__name__
    error = CfsError(f"{name}: shard {shard} answered something else; look at its leader's log")
    return meta.OpResult(error=error.to_wire())


def fits(op: Any, result: meta.OpResult, shard: int) -> bool:
    """Tell whether a success has what an answer to this operation has."""
    return OPERATIONS[type(op)].is_answer(op, result, shard)
