"""Tests that S3 gateway metrics have no client-controlled labels."""

from types import SimpleNamespace

import pytest
import trio

from cfs.fs.gateway.s3.metering import METHODS, Meter
from cfs.net.http.message import Response


def test_requests_are_counted_by_method_and_errors_by_status():
    meter = Meter()

    async def answer(request):
        return Response(status=404 if request.method == "GET" else 200)

    for method in ("GET", "GET", "PUT", "BREW", "SPEW"):
        trio.run(meter.wrap(answer), SimpleNamespace(method=method, path="/any/thing"))
    counts = {method: sum(latency.counts) for method, latency in meter.operations.items()}
    assert counts == {**dict.fromkeys(METHODS, 0), "GET": 2, "PUT": 1, "others": 2}
    assert meter.errors == {404: 2}


def test_an_exception_counts_as_a_server_error() -> None:
    meter = Meter()

    async def answer(_request):
        raise KeyError

    with pytest.raises(KeyError):
        trio.run(meter.wrap(answer), SimpleNamespace(method="GET"))
    assert (meter.errors, sum(meter.operations["GET"].counts)) == ({500: 1}, 1)
