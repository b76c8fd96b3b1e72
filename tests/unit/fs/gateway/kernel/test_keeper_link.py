"""Tests that a mount does not stay without a keeper."""

import errno
from unittest.mock import Mock, patch

import pytest
import trio
import trio.testing

from cfs.fs.gateway.fuse.kernel import revival


@pytest.mark.parametrize(("number", "pause_s"), [(errno.ECONNRESET, 1), (errno.ENOMEM, 60)])
def test_the_connection_is_passed_again_after_a_failure(tmp_path, number, pause_s):
    link = revival.KeeperLink(tmp_path, str(tmp_path), ())
    log, state = Mock(checkpoint_is_due=False), Mock(return_value=Mock(agreed=0))

    async def main():
        link.hold(log, state, -1)
        with trio.move_on_after(pause_s + 0.5):
            await link.run(log, state)

    with (
        patch.object(revival, "msgspec"),
        patch.object(revival.keeper, "clone", side_effect=OSError(number, "failed")) as attempt,
    ):
        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert attempt.call_count == 2
