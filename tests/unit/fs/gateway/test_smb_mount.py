"""The parts of Samba's private mount: the spelling of names, old forks, and the fence."""

import errno
from types import SimpleNamespace

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import MockClock

from cfs.core.errors import FsError
from cfs.fs.gateway.fuse.kernel.adapter import result_of
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.smb import forks, names
from cfs.fs.gateway.smb.fence import Fence

NAMES = st.text('a .:?"\\\x01\uf022\uf028\uf029ü', min_size=1, max_size=5).map(str.encode)


def test_forbidden_characters_are_spelled_as_the_clients_do():
    assert names.shown(b'"*:<>?\\|\x01 ').decode() == (
        "\uf020\uf021\uf022\uf023\uf024\uf025\uf026\uf027\uf001\uf028"
    )
    assert names.shown(b"a. b.").decode() == "a. b\uf029"
    for unchanged in b".", b"..", b":" * 100:
        assert names.shown(unchanged) == unchanged


@given(NAMES)
def test_a_clients_name_is_listed_as_it_was_sent(name):
    if names.shown(name) == name:
        assert names.shown(names.stored(name)) == name
    else:
        assert names.stored(names.shown(name)) == name


def test_an_old_fork_becomes_an_appledouble_file_and_replaces_no_other_fork():
    double = forks.with_fork(b"", b"icon")
    assert double.hex() == (
        f"0005160700020000{b'Netatalk'.ljust(16).hex()}0002"
        f"000000090000003200000020000000020000005200000004{'00' * 32}{b'icon'.hex()}"
    )
    assert forks.with_fork(double, b"icon") == double
    assert forks.with_fork(forks.with_fork(b"", b""), b"icon") == double
    for occupied in double, b"text", bytes(100):
        assert forks.with_fork(occupied, b"other") is None


@pytest.mark.parametrize("renewed", [True, False])
def test_a_write_after_the_lease_waits_and_succeeds_only_if_it_is_renewed(renewed):
    buffer, written = memoryview(bytearray(b"data")), []
    client = SimpleNamespace(
        deadline=lambda: trio.current_time() + 60, receive_buffer=SimpleNamespace(free_area=buffer)
    )

    async def later(fence):
        buffer[:] = b"next"  # the session reuses its buffer
        await trio.sleep(5)
        assert not written
        if not renewed:
            fence.reset()
        fence.open_until(trio.current_time() + 8)

    async def main():
        fence = Fence(SimpleNamespace(client=client))
        table = fence.wrap(dict.fromkeys(Opcode, lambda call: written.append(bytes(call.data))))
        fence.open_until(trio.current_time())
        waiting = table[Opcode.WRITE](SimpleNamespace(data=buffer))
        async with trio.open_nursery() as tasks:
            tasks.start_soon(later, fence)
            try:
                await result_of(waiting)
            except FsError as error:
                return error.errno
        return 0

    result = trio.run(main, clock=MockClock(autojump_threshold=0))
    assert (result, written) == ((0, [b"data"]) if renewed else (errno.EIO, []))
