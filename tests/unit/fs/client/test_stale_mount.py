"""Tests how a client reports a session that is invalid after a metadata restore."""

from __future__ import annotations

import errno

import pytest
from structlog.testing import capture_logs

from cfs.core.errors import Refused
from cfs.fs.gateway.errnos import errno_of
from tests.unit.fs.client.world import World, run


def test_programs_get_estale_and_the_log_says_once_to_mount_again() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        world.services[1].shard_leader(0)._belongs = lambda *_: False
        with capture_logs() as lines:
            for _ in range(2):
                with pytest.raises(Refused) as refusal:
                    await files.walk("/f")
                assert errno_of(refusal.value) == errno.ESTALE
        (line,) = [line for line in lines if line["event"] == "mount_stale"]
        assert "mount again" in line["remedy"]

    run(scenario, seeds=1)
