"""The trace blames the product only for the errors of processes that are alive."""

import contextvars
from types import SimpleNamespace

import pytest

from tests.sim.engine import CURRENT, INCARNATION
from tests.sim.trace import Trace


@pytest.mark.parametrize("is_alive", [False, True])
def test_a_task_of_a_dead_process_raises_no_alarm_after_the_restart(is_alive):
    trace = Trace(SimpleNamespace(now=0.0))

    def fail():
        CURRENT.set(SimpleNamespace(name="meta1", up=True))
        INCARNATION.set(SimpleNamespace(alive=is_alive))
        trace.log(None, "error", {"event": "handler_failed"})

    contextvars.Context().run(fail)
    assert bool(trace.alarms) == is_alive
