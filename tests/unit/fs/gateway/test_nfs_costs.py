"""The metadata requests, log entries and waits of calls over NFS."""

import os

import pytest
import trio

from cfs.core.api.gateways import Export, Exports
from cfs.fs.gateway.metering import RequestMeter
from cfs.fs.gateway.nfs.contents import Contents
from cfs.fs.gateway.nfs.exports import ExportTable
from cfs.fs.gateway.nfs.listing import Listing
from cfs.fs.gateway.nfs.names import Names
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.net.oncrpc.message import Origin, decode_call
from tests.system.nfs_wire import CREATE, NFS, READDIRPLUS, WRITE, message, pack
from tests.unit.fs.client.test_compounds import costs, get, pair
from tests.unit.fs.client.world import run

UNCHECKED, EXCLUSIVE, FILE_SYNC = 0, 2, 2


def call(procedure, *values, **options):
    origin = Origin("127.0.0.1", 700, "127.0.0.1", tcp=True)
    return decode_call(message(NFS, procedure, pack(*values), uid=0, **options), origin)


async def exported(files, top):
    """Return a table that exports a directory, and the handle of that directory."""
    export = Export(
        path="/top",
        ino=top,
        network="127.0.0.1/32",
        read_only=False,
        squash="none",
        insecure_ports=False,
    )
    table = ExportTable(files, ServedVolumes())
    await table.follow(Exports(handle_key=bytes(32), exports=(export,)), 1)
    return table, table.handle(export, await files.getattr(top))


@pytest.mark.parametrize(
    ("how", "uid", "commits"),
    [
        pytest.param((UNCHECKED, 1, 0o644, 0, 0, 1, 0, 0, 0, 0), 0, 1, id="truncating"),
        pytest.param((EXCLUSIVE, 1, 2), 0, 1, id="exclusive"),
        pytest.param((UNCHECKED, 1, 0o644, 1, 0, 1, 0, 0, 1, 1), 0, 1, id="own ids, server's time"),
        pytest.param((UNCHECKED, 1, 0o644, 1, 7, 0, 0, 0, 0), 7, 2, id="another owner"),
    ],
)
def test_a_create_and_a_stable_write_are_one_commit_each(how, uid, commits):
    async def scenario(world):
        files, other, top = await pair(world)
        table, parent = await exported(files, top)
        await files.mknod(top, b"first", 0o644)  # recalls the other client's lease
        with costs(world) as counts:
            reply = await Names(files, table).create(call(CREATE, parent, b"f", *how))
        assert counts == {"mutate": commits, "commits": commits}
        with costs(world) as counts:
            write = call(WRITE, reply[12:44], 0, 0, 4096, FILE_SYNC, bytes(4096))
            await Contents(files, table, RequestMeter(), 0).write(write)
        assert counts == {"mutate": 1, "commits": 1}
        assert await get(other, top, b"f") == bytes(4096)
        assert (await other.lookup(top, b"f")).uid == uid

    run(scenario, seeds=1)


def test_a_listing_does_not_wait_for_a_silent_writer():
    async def scenario(world):
        files, other, top = await pair(world)
        log, _ = await other.create_file(top, b"log", 0o644, os.O_WRONLY)
        await files.mknod(top, b"beside", 0o644)
        table, directory = await exported(files, top)
        await other.write(log, 0, b"unsynced")
        world.cut.add(other.client.name)
        with trio.fail_after(10):
            request = call(READDIRPLUS, directory, 0, 0, 0, 0, 4096, 4096)
            reply = await Listing(files, table).readdirplus(request)
        assert pack(b"log") in reply
        assert pack(b"beside") in reply

    run(scenario, seeds=1)
