"""Tests that the client learns the user behind each change that the kernel requests."""

import os
import threading
from types import SimpleNamespace

import pytest
import trio

from cfs.core.api.meta import Caller
from cfs.fs.client.programs import USER
from cfs.fs.gateway.fuse.kernel import programs
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode


def seen_user(opcode, thread, *, waits):
    """Return the user that a handler sees, at once or in its task."""
    seen = []

    def at_once(_request):
        seen.append(USER.get())
        return b""

    async def later(request):
        return at_once(request)

    heirs = SimpleNamespace(program_of=lambda session, *_: session)
    table = programs.with_programs(dict.fromkeys(Opcode, later if waits else at_once), None, heirs)
    reply = table[opcode](SimpleNamespace(pid=thread))
    assert USER.get() is None
    if waits:
        trio.run(lambda: reply)
    (user,) = seen
    return user


@pytest.mark.parametrize("waits", [False, True])
def test_a_change_has_the_credentials_of_its_thread(waits):
    thread, own = threading.get_native_id(), Caller(os.geteuid(), os.getegid(), (*os.getgroups(),))
    assert seen_user(Opcode.RENAME, thread, waits=waits) == own
    assert seen_user(Opcode.RENAME, 0, waits=waits) is None
    assert seen_user(Opcode.OPEN, thread, waits=waits) is None


@pytest.mark.parametrize("excess", [0, 1])
def test_a_user_with_too_many_groups_is_unknown(excess, monkeypatch):
    groups = tuple(range(programs.USER_GROUPS_MAX + excess))
    found = SimpleNamespace(uid=1, gid=1, groups=groups)
    monkeypatch.setattr(programs, "read_thread", lambda _thread: found)
    assert programs.user_of((1 << 30) + excess) == (None if excess else Caller(1, 1, groups))
