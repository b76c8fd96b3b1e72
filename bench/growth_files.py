"""Creates and deletes the files of `bench.growth` in batches, much faster than a mount can."""

from __future__ import annotations

import os
import stat

import trio

from cfs.core.api import meta
from cfs.fs.node.client_node import ClientNode
from cfs.net.tasks import run_all

FAN_OUT = 50
NAMES = [b"%d" % number for number in range(FAN_OUT)]
CONCURRENCY = 16


def leaf(number):
    """Return the path of the directory with this number in a tree."""
    return f"{number // FAN_OUT**2}/{number // FAN_OUT % FAN_OUT}/{number % FAN_OUT}"


def in_batches(admin, step, files):
    """Await `step(client, number)` once for every `FAN_OUT` files."""

    async def run():
        async with trio.open_nursery() as nursery:
            node = ClientNode(admin)
            default = await node.start(nursery)
            client = await node.add_client(nursery, delegate=False)
            await run_all(lambda n: step(client, n), range(files // FAN_OUT), at_once=CONCURRENCY)
            await client.close()
            await default.close()
            nursery.cancel_scope.cancel()

    trio.run(run)


async def fill_leaf(client, number):
    path = f"/tree/{leaf(number)}"
    parent = (await client.make_directories(path)).ino
    await client.write_file(f"{path}/0", os.urandom(1000))
    await _create(client, parent, NAMES[1:])


async def empty_leaf(client, number):
    parent = (await client.walk(f"/tree/{leaf(number)}")).ino
    await _apply(client, [meta.Unlink(parent=parent, name=name) for name in NAMES])


async def fill_flat(client, number):
    parent = (await client.make_directories("/flat")).ino
    await _create(client, parent, [b"%d-%s" % (number, name) for name in NAMES])


async def _create(client, parent, names):
    mode = stat.S_IFREG | 0o644
    await _apply(
        client, [meta.Create(parent=parent, name=n, mode=mode, uid=0, gid=0) for n in names]
    )


async def _apply(client, operations):
    """Send operations straight to the only shard, past the client's cache."""
    session = await client.client.session.ensure(0, client.client.deadline())
    for pending in [session.names.enqueue(operation) for operation in operations]:
        await pending.done.wait()
        if pending.failure is not None:
            raise OSError(f"{pending.op} failed: {pending.failure}")
