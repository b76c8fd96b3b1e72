"""Tests that a mount does not stay without a keeper."""

import errno
import os
import socket
from unittest.mock import Mock, patch

import pytest
import trio
import trio.testing

from cfs.fs.gateway.fuse.kernel import keeper, revival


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


@pytest.mark.parametrize("has_sent", [True, False])
def test_an_unmount_ends_a_new_daemon_only_if_it_has_sent_nothing(has_sent):
    def is_mounted():
        if has_sent:
            daemon.send(keeper.END)
            daemon.close()
        return False

    link, daemon = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with link, daemon, patch.object(keeper.os, "kill") as kill:
        watcher = keeper.Keeper(link, os.getpid(), "", "", None)
        watcher._connection = Mock(is_mounted=is_mounted)
        assert bool(watcher._watch()) == kill.called == (not has_sent)
