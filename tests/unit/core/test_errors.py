"""Errors keep their class and details when they are sent over the wire."""

from __future__ import annotations

import msgspec
import pytest

from cfs.core import errors
from cfs.core.errors import CfsError, FsError, Locked, PlanAgain, from_wire

KINDS = [kind for kind in vars(errors).values() if isinstance(kind, type)]


@pytest.mark.parametrize("kind", [kind for kind in KINDS if issubclass(kind, CfsError)])
def test_errors_round_trip_over_the_wire(kind: type[CfsError]) -> None:
    raised = FsError(2, "gone", at=7) if kind is FsError else kind("gone", at=7)
    wire = msgspec.msgpack.decode(msgspec.msgpack.encode(raised.to_wire()))
    arrived = from_wire(wire)
    assert (type(arrived), str(arrived), arrived.errno) == (kind, "gone", raised.errno)
    assert arrived.detail == raised.detail


def test_locked_and_plan_again_are_distinguished() -> None:
    """Test that "locked" and "replan the transaction" RPC errors decode as different types.

    The previous release sent both `Locked` and `PlanAgain` as `Locked`.
    """
    assert type(from_wire([7, 11, "", {"txid": b"t", "coordinator": 3}])) is Locked
    assert type(from_wire([7, 11, "", {"txid": b"", "coordinator": -1}])) is PlanAgain
