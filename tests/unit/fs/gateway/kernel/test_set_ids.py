"""Set-id bits on a kernel before Linux 5.11, which does not flag the requests that clear them."""

from __future__ import annotations

import os
import stat
from struct import Struct

import pytest

from cfs.fs.gateway.fuse.kernel.flags import Fattr, Init
from cfs.fs.gateway.fuse.kernel.message import HEADER
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from tests.unit.fs.gateway.kernel.test_pages import SPAN, run

UNIQUE = 1000
REQUESTS = {
    Opcode.OPEN: lambda _: Struct("=II").pack(os.O_WRONLY | os.O_TRUNC, 0),
    Opcode.WRITE: lambda fh: SPAN.pack(fh, 0, 1, 0, 0, 0, 0) + b"x",
    Opcode.SETATTR: lambda fh: Struct("=IIQQ64x").pack(Fattr.SIZE | Fattr.FH, 0, fh, 1),
}


@pytest.mark.parametrize("opcode", REQUESTS, ids=lambda opcode: opcode.name)
@pytest.mark.parametrize(
    ("flags", "uid", "mode"),
    [(0, 7, 0o777), (0, 0, 0o6777), (Init.HANDLE_KILLPRIV_V2, 7, 0o6777)],
    ids=["a user", "root", "a user whom a newer kernel does not flag"],
)
def test_a_change_clears_the_bits_that_another_mount_has_set(opcode, flags, uid, mode):
    async def scenario(mount):
        mount.operations.agreed(flags)
        await mount.other.setattr(mount.ino, mode=0o6777)
        body = REQUESTS[opcode](mount.fh)
        head = HEADER.pack(HEADER.size + len(body), opcode, UNIQUE, mount.ino, uid, uid, 0, 0, 0)
        mount.kernel.send_raw(head + body)
        assert (await mount.kernel.answer(UNIQUE))[0] == 0
        assert stat.S_IMODE((await mount.other.getattr(mount.ino)).mode) == mode

    run(scenario)
