"""A process renews its certificate by the cluster's clock, and stores it when it can."""

from __future__ import annotations

import errno
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from cfs.core.api import root
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.membership.renewal import Renewal
from cfs.fs.membership.trusted_clock import TrustedClock
from cfs.net.certificates import Authority, make_request, new_key
from cfs.net.identity import Identity
from tests.unit.fs.root.fakes import NOW_NS, InlineThreads

DAY_S = 86_400
START_S = NOW_NS // 10**9
AUTHORITY = Authority.create(bytes(16), now_s=START_S)


class Clock:
    """A wall clock that advances with trio's, starting from a given day."""

    def __init__(self, day: float) -> None:
        self.day = day

    def time_ns(self) -> int:
        return int((START_S + self.day * DAY_S + trio.current_time()) * 1e9)


class Leader:
    """A fake cluster leader that issues certificates and records the time of each issuance."""

    def __init__(self, *, reports_time: bool) -> None:
        self.clock = Clock(0)
        self.reports_time = reports_time
        self.issued: list[float] = []
        self.bundle = AUTHORITY.bundle
        self.map = SimpleNamespace(authority=0)

    async def call(self, method: str, request: Any) -> Any:
        now_s = self.clock.time_ns() // 10**9
        if method == "root.map":
            return root.GetMapReply(map=None, now_ms=now_s * 1000 if self.reports_time else 0)
        self.issued.append(trio.current_time() / DAY_S)
        certificate = AUTHORITY.issue(request.csr, role="client", name="c", now_s=now_s)
        return SimpleNamespace(certificate=certificate, ca_bundle=self.bundle, map=self.map)


def enrolled(node_directory, leader, *, own_day=0, reload=lambda _identity: None):
    """Write a first identity to a directory, and return the worker that renews it."""
    key = new_key()
    certificate = AUTHORITY.issue(make_request(key), role="client", name="c", now_s=START_S)
    node_directory.write_identity(
        Membership(node_id=0, name="c", role="client", cluster_id=bytes(16)),
        Identity(key, certificate, AUTHORITY.bundle),
    )
    view = SimpleNamespace(
        map=leader.map,
        epoch=1,
        offer=lambda *_: False,
        is_node=False,
        time=TrustedClock(Clock(own_day)),
    )
    return Renewal(
        node_directory=node_directory,
        view=view,
        leader=leader,
        reload=reload,
        clock=Clock(own_day),
        threads=InlineThreads(),
    )


def renewals(
    path: Path, *, own_day: float, reports_time: bool = True, days: float = 32
) -> list[float]:
    """Simulate a machine with a wrong clock; return the days when it renewed its certificate."""
    leader = Leader(reports_time=reports_time)
    renewal = enrolled(NodeDirectory(path), leader, own_day=own_day)

    async def main() -> None:
        with trio.move_on_after(days * DAY_S):
            await renewal.run()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return [round(day) for day in leader.issued]


@pytest.mark.parametrize("own_day", [-4000, -20, 0, 20, 400])
def test_renewal_follows_the_cluster_clock(
    tmp_path: Path, own_day: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cfs.fs.membership.renewal.POLL_S", 1800.0)
    assert renewals(tmp_path, own_day=own_day) == [14, 29]


def test_the_local_clock_is_used_if_the_cluster_reports_no_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cfs.fs.membership.renewal.POLL_S", 1800.0)
    assert renewals(tmp_path, own_day=0, reports_time=False) == [14, 29]


class FillingDirectory(NodeDirectory):
    is_full = False

    def write_identity(self, membership, identity):
        if self.is_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        super().write_identity(membership, identity)


def test_a_failed_write_is_repeated_and_delays_all_but_the_retirement_of_a_ca(tmp_path):
    directory, leader, loaded = FillingDirectory(tmp_path), Leader(reports_time=True), []
    renewal = enrolled(directory, leader, reload=loaded.append)
    both = AUTHORITY.bundle + Authority.create(bytes(16), now_s=START_S).bundle

    async def main():
        async with trio.open_nursery() as nursery:
            await nursery.start(renewal.run)
            directory.is_full = True
            for leader.bundle, count in ((both, 0), (both, 1), (AUTHORITY.bundle, 3)):
                leader.map.authority += 1
                await trio.sleep(60)
                assert len(loaded) == count
            directory.is_full = False
            await trio.sleep(10)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert len(leader.issued) == len(loaded) == directory.membership().authority == 3
    assert directory.identity().certificate == loaded[-1].certificate
