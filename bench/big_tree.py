"""Fills a cluster with many small files, several times faster than a mount can.

    python -m bench.big_tree CLIENT_DIRECTORY FIRST END

Creates the files numbered FIRST to END - 1 as projectNNN/runNN/fileNN.EXT: 100 per directory, owned
by seven users. One file per directory has data. Both numbers are multiples of 10,000.
"""

import os
import stat
import sys
from pathlib import Path

import trio

from cfs.core.api import meta
from cfs.core.ids import ROOT_INO, shard_of
from cfs.fs.node.client_node import ClientNode

FANOUT = 100
PROJECT_FILES = FANOUT * FANOUT
EXTENSIONS = (b"log", b"csv", b"jpg", b"bin")


async def fill(directory, first, end):
    async with trio.open_nursery() as nursery:
        node = ClientNode(directory)
        default = await node.start(nursery)
        files = await node.add_client(nursery, delegate=False)
        for project in range(first // PROJECT_FILES, end // PROJECT_FILES):
            top = await files.mkdir(ROOT_INO, b"project%03d" % project, 0o755)
            for run in range(FANOUT):
                parent = await files.mkdir(top.ino, b"run%02d" % run, 0o777)
                await _fill_directory(files, parent.ino, uid=1000 + run % 7)
        await files.close()
        await default.close()
        nursery.cancel_scope.cancel()


async def _fill_directory(files, parent, uid):
    handle, _ = await files.create_file(parent, b"file00.log", 0o644, os.O_WRONLY, uid=uid)
    await files.write(handle, 0, os.urandom(100 + parent % 900))
    await files.release(handle)

    async def create(name):
        # Bypassing the client's cache lets concurrent operations share one Raft entry.
        op = meta.Create(parent=parent, name=name, mode=stat.S_IFREG | 0o644, uid=uid, gid=0)
        await files.client.session.mutate(shard_of(parent), op, deadline=files.client.deadline())

    async with trio.open_nursery() as nursery:
        for number in range(1, FANOUT):
            nursery.start_soon(create, b"file%02d.%s" % (number, EXTENSIONS[number % 4]))


if __name__ == "__main__":
    trio.run(fill, Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
