"""Tests that a mount's meter counts each immediate or deferred FUSE reply once."""

import errno

import pytest
import trio

from cfs.core.errors import FsError, Unavailable
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.metering import Meter
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode


def request(opcode, size=0):
    message = Request(opcode, 1, 1, 0, 0, 0)
    message.fields = (0, 0, size)
    return message


async def later(answer):
    await trio.lowlevel.checkpoint()
    if isinstance(answer, Exception):
        raise answer
    return answer


@pytest.mark.parametrize("waits", [False, True])
def test_replies_bytes_and_errors_are_counted(waits):
    answers = {
        Opcode.READ: b"12345",
        Opcode.WRITE: b"ok",
        Opcode.LOOKUP: FsError(errno.ENOENT),
        Opcode.FSYNC: Unavailable("away"),
        Opcode.OPEN: FsError(errno.ESTALE),
    }

    def handle(message):
        answer = answers[message.opcode]
        if waits:
            return later(answer)
        if isinstance(answer, Exception):
            raise answer
        return answer

    def forget(_request):
        return None

    meter = Meter()
    table = meter.wrap({**dict.fromkeys(answers, handle), Opcode.FORGET: forget})

    async def main():
        for opcode, expected in answers.items():
            got = None
            try:
                answer = table[opcode](request(opcode, size=3))
                got = await answer if waits else answer
            except (FsError, Unavailable) as error:
                got = error
            assert got is expected

    trio.run(main)
    assert table[Opcode.FORGET] is forget
    assert {
        name: sum(latency.counts) for name, latency in meter.operations.items()
    } == dict.fromkeys(("read", "write", "lookup", "fsync", "open"), 1)
    assert (meter.read_bytes, meter.written_bytes) == (5, 3)
    assert meter.errors == {"ENOENT": 1, "ETIMEDOUT": 1}
