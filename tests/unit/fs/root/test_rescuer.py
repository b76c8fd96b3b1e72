"""Tests the schedule of the rescuer, and the storage class of its copies."""

from unittest.mock import AsyncMock, Mock

import pytest
import trio
import trio.testing

from cfs.core.api.cluster import Profile, StorageClass
from cfs.core.errors import Unavailable
from cfs.core.meta.chunk_search import MISSING
from cfs.fs.root.storage.segments.relocator import DataPath
from cfs.fs.root.storage.segments.rescuer import POLL_S, RECHECK_S, RETRY_S, Rescuer


def rescuer_of(lost, data=None, classes=()):
    runtime = Mock()
    runtime.view.map.classes = classes
    rescuer = Rescuer(runtime, data or DataPath(Mock(), Mock(), Mock()))
    rescuer._lost = lambda: lost
    rescuer.locator.damaged = set
    return rescuer


def test_a_rescue_is_repeated_soon_after_a_failure_and_rarely_after_a_success():
    rescuer, times = rescuer_of([b"segment"]), []

    async def rescue(_segment):
        times.append(trio.current_time())
        if len(times) == 1:
            raise Unavailable("no room")

    async def main():
        with trio.move_on_after(1.5 * RECHECK_S):
            await rescuer.run()

    rescuer.rescue = rescue
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    first, second, third = times
    assert RETRY_S <= second - first <= RETRY_S + 2 * POLL_S
    assert RECHECK_S <= third - second <= RECHECK_S + 2 * POLL_S


@pytest.mark.parametrize(("prefix", "name"), [(bytes(8), "cold"), (MISSING, "")])
def test_copies_stay_in_the_class_of_their_segment(prefix, name):
    uploader = Mock(pack=AsyncMock(return_value=[]))
    cold = StorageClass(name="cold", number=3, disks="hdd", profile=Profile(2, 1))
    rescuer = rescuer_of([], DataPath(Mock(), uploader, AsyncMock()), [cold])
    trio.run(rescuer.replace, 0, prefix + b"\3" + bytes(7), [Mock()])
    assert uploader.pack.await_args.kwargs["storage_class"] == name
