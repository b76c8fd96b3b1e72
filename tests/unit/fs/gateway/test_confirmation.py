"""Tests that a change counts as applied only when the gateways have reported it."""

import math
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from cfs.core.api.gateways import GatewayStatus, ServiceReport
from cfs.core.api.methods import ROOT_KEYS
from cfs.core.errors import DeadlineExceeded
from cfs.fs.gateway.confirmation import CONFIRM_S, LEAST_S, wait

INDEX = 100


def gateway(protocol, index):
    service = ServiceReport(protocol=protocol, listen="", settings_index=index)
    return GatewayStatus(name="g", state="up", services=(service,))


def waited(protocol, before, after=None, *, at=math.inf, index=INDEX):
    """Return the warnings and the duration of a wait in which a gateway's status changes."""

    async def call(method, _request, **_options):
        if method == ROOT_KEYS:
            return SimpleNamespace(index=index)
        state = before if trio.current_time() < at else after
        if state is None:
            raise DeadlineExceeded("no root leader answered")
        return SimpleNamespace(gateways=(state,))

    async def main():
        return await wait(SimpleNamespace(call=call), protocol), trio.current_time()

    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("protocol", LEAST_S)
def test_a_late_gateway_is_waited_for(protocol):
    for late in gateway(protocol, INDEX - 1), GatewayStatus(name="g", state="unknown"):
        assert waited(protocol, late, gateway(protocol, INDEX), at=9) == ((), 9)


@pytest.mark.parametrize("protocol", LEAST_S)
def test_current_gateways_and_other_protocols_cause_no_delay(protocol):
    for innocent in gateway(protocol, INDEX + 1), gateway("other", 1):
        assert waited(protocol, innocent) == ((), LEAST_S[protocol])


@pytest.mark.parametrize(
    ("state", "index", "text", "more_s"),
    [
        (gateway("nfs", INDEX - 1), INDEX, "may still apply the old settings", CONFIRM_S),
        (GatewayStatus(name="g", state="down"), INDEX, "does not reach the cluster", 0),
        (gateway("nfs", 0), INDEX, "older release", 0),
        (gateway("nfs", 1), 0, "older release", 0),
        (None, INDEX, "no gateway has confirmed", 0),
    ],
)
def test_what_is_unconfirmed_is_named(state, index, text, more_s):
    (warning,), took_s = waited("nfs", state, index=index)
    assert text in warning
    assert took_s == LEAST_S["nfs"] + more_s


def test_after_a_long_outage_the_processes_without_heartbeats_get_another_period():
    unknown = GatewayStatus(name="g", state="unknown")
    assert waited("s3", unknown, gateway("s3", INDEX), at=12) == ((), 12 + LEAST_S["s3"])
