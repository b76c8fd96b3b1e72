"""The calls that `operators` puts into the product, one for each mutant.

At most one mutant is active. The probe of any other marks it as *reached* if it would have changed
a value or skipped a statement. A test that does not reach a mutant cannot kill it.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any

_ORDERS: dict[str, Callable[[Any, Any], Any]] = {
    "Lt": operator.lt,
    "LtE": operator.le,
    "Gt": operator.gt,
    "GtE": operator.ge,
}
active = -1
reached: set[int] = set()


def runs(mutant: int) -> bool:
    """Return whether to execute a statement."""
    reached.add(mutant)
    return mutant != active


def forced(mutant: int, value: Any, *, to: bool) -> Any:
    """Return a condition's value, or the constant that replaces it."""
    if bool(value) == to:
        return value
    return value if runs(mutant) else to


def ordered(mutant: int, order: str, left: Any, right: Any) -> Any:
    """Compare two values, with the opposite result if they are equal."""
    result = _ORDERS[order](left, right)
    return result if left != right or runs(mutant) else not result


def extreme(mutant: int, function: Callable[..., Any], *values: Any) -> Any:
    """Call `min` or `max`, or the other one."""
    right, wrong = function(*values), (max if function is min else min)(*values)
    return right if right == wrong or runs(mutant) else wrong
