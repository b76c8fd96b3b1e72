"""The metadata requests and log entries for the calls with which Samba creates a file."""

import os
import struct

import pytest

from cfs.fs.gateway.fuse.invalidate import Invalidator
from cfs.fs.gateway.fuse.kernel import message
from cfs.fs.gateway.fuse.kernel.adapter import result_of
from cfs.fs.gateway.fuse.kernel.entries import Entries
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.operations import Operations
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.smb.dos_attributes import INITIAL
from cfs.fs.gateway.smb.durability import durable
from cfs.fs.gateway.smb.permissions.descriptors import AUTO_INHERITED, Ace, encode
from cfs.fs.gateway.smb.permissions.overlay import SAMBAS, WindowsPermissions
from tests.unit.fs.client.test_compounds import costs, pair
from tests.unit.fs.client.world import run
from tests.unit.fs.gateway.windows import MODIFY, Tree, as_written, dos_attributes, group, user

HIDDEN, DIRECTORY, ARCHIVE = 0x02, 0x10, 0x20


async def call(table, opcode, node, body):
    data = (
        message.HEADER.pack(message.HEADER.size + len(body), opcode, 2, node, 0, 0, 0, 0, 0) + body
    )
    return await result_of(table[opcode](message.decode(memoryview(data), len(data))))


@pytest.mark.parametrize(
    ("opcode", "attributes", "inherits", "commits"),
    [
        pytest.param(Opcode.CREATE, ARCHIVE, False, 1, id="file"),
        pytest.param(Opcode.MKDIR, DIRECTORY, False, 1, id="directory"),
        pytest.param(Opcode.CREATE, ARCHIVE | HIDDEN, False, 2, id="hidden"),
        pytest.param(Opcode.CREATE, ARCHIVE, True, 2, id="Windows permissions"),
    ],
)
def test_a_plain_create_is_one_commit_and_nothing_is_fetched(opcode, attributes, inherits, commits):
    tree, xattrs = Tree(), {}
    if inherits:
        listed = [Ace(user(2), MODIFY, 0)]
        xattrs[SAMBAS] = as_written(encode(user(0), group(0), listed, AUTO_INHERITED))

    async def scenario(world):
        files, other, top = await pair(world)
        files.label_new_inodes(INITIAL)
        await files.getattr(top)
        await files.mknod(top, b"first", 0o644)  # recalls the other client's lease
        await files.listxattr(top)  # Samba reads the directory's attributes
        inodes = Inodes()
        operations = Operations(
            files, inodes, Invalidator(inodes, lambda *_: None), Entries(lambda *_: None)
        )
        operations.replies.overlay = WindowsPermissions(files, tree.trustees)
        table = durable(operations.table(names_programs=False), files)
        is_file = opcode == Opcode.CREATE
        fields = (os.O_RDWR | os.O_EXCL, 0o100644, 0, 0) if is_file else (0o755, 0)
        with costs(world) as counts:
            reply = await call(
                table, opcode, top, struct.pack(f"={len(fields)}I", *fields) + b"f\0"
            )
            ino = message.node_of_entry(reply[: message.ENTRY_SIZE])
            dos = dos_attributes(attributes, (await files.getattr(ino)).ctime_ns)
            for name, value in ({INITIAL.name: dos} | xattrs).items():
                head = struct.pack("=II", len(value), 0) + name + b"\0"
                await call(table, Opcode.SETXATTR, ino, head + value)
                await call(table, Opcode.GETATTR, ino, bytes(16))
                assert await call(table, Opcode.GETXATTR, ino, head)
        assert counts == dict.fromkeys(("mutate", "commits"), commits)
        assert await other.getxattr(ino, INITIAL.name) == dos
        assert await other.listxattr(ino) == await files.listxattr(ino)

    run(scenario, seeds=1)
