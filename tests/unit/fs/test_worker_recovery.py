"""A worker that waits for work stops counting as failing once an outage has ended."""

from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import trio
import trio.testing

from cfs.core.errors import Unavailable
from cfs.fs.membership.load_reporter import LoadReporter
from cfs.fs.root.provisioning.shared_client import SharedClient
from cfs.fs.root.storage.tier.service import Tiering
from cfs.net.meter import Meter
from cfs.net.workers import Workers, listed

OUTAGE = Unavailable("no leader")


def check_recovery(run, during_outage, end_outage=lambda: None):
    async def main():
        workers = Workers("node")
        workers.adopt()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            for _ in range(10):
                await during_outage()
                await trio.sleep(5)
            assert [bool(status.failing_s) for status in workers.statuses()] == [True]
            end_outage()
            await trio.sleep(300)
            assert [status.last_error for status in workers.statuses()] == [""]
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_the_load_reporter_of_a_node_that_has_become_idle():
    meter, leader = Meter(), SimpleNamespace(call=AsyncMock(side_effect=OUTAGE))
    view = SimpleNamespace(map=SimpleNamespace(nodes=[], volume_epoch=1), root_leader=1)
    reporter = LoadReporter(node_id=1, meter=meter, view=view, leader=leader)

    def end_outage():
        leader.call = AsyncMock(return_value=SimpleNamespace(wants_whole=False, volumes={}))

    check_recovery(reporter.run, lambda: reporter.refresh(1), end_outage)


def test_the_provisioning_client_that_nobody_wants_any_more():
    client = SharedClient(Mock(side_effect=OUTAGE))

    async def run():
        with listed(client.worker):
            await client.run()

    async def request():
        with suppress(Unavailable):
            async with client.use():
                pass

    check_recovery(run, request)


def test_the_tier_service_whose_settings_were_unreadable():
    names = [
        "replica",
        "view",
        "vault",
        "calls",
        "shards",
        "detector",
        "collector",
        "jobs",
        "entropy",
    ]
    service = Tiering(**{name: Mock() for name in names})
    settings = SimpleNamespace(get=Mock(side_effect=OUTAGE), changed=trio.Event())
    service._settings, service._nodes = settings, SimpleNamespace(stub_count=lambda: 0)

    def end_outage():
        settings.get = lambda: SimpleNamespace(tier_id=b"")

    check_recovery(service.run, trio.lowlevel.checkpoint, end_outage)
