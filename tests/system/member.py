"""Sends raw RPCs to a test cluster with a node directory's identity, bypassing the CLI."""

from __future__ import annotations

import contextlib

import trio

from cfs.core.api import meta, root
from cfs.core.api.meta import Empty
from cfs.core.ids import group_of
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.router import Router
from cfs.fs.node.process import Process

CALL_S = 10


class Member:
    """An RPC client with one member's identity; `recalls` lists the recalls it received."""

    def __init__(self, directory):
        self.recalls = []
        self.answers = True
        """Whether this test client responds when a metadata server recalls its leases."""
        self.process = Process(directory, handlers={"client.recall": self.on_recall})
        self.router = Router(self.process.pool, self.process.view, Limits())
        self.session = 0

    async def on_recall(self, _context, request, _payload):
        self.recalls.append(request)
        if not self.answers:
            await trio.sleep_forever()
        return Empty()

    def node(self, name):
        """Return the id of the node called `name`."""
        return next(n.node_id for n in self.process.view.map.nodes if n.name == name)

    async def call(self, node, method, request, payload=b"", *, timeout_s=CALL_S):
        number = node if isinstance(node, int) else self.node(node)
        return await self.process.pool.call(number, method, request, payload, timeout_s=timeout_s)

    async def root(self, method, request):
        return await self.process.leader.call(method, request)

    async def shard(self, shard, method, request, *, timeout_s=CALL_S):
        """Send an RPC to the leader of a shard."""
        deadline = trio.current_time() + timeout_s
        return await self.router.call(group_of(shard), method, request, deadline=deadline)

    async def mutate(self, shard, *ops, first_seq=1):
        """Send metadata changes to a shard in this test client's session; return the reply."""
        session = await self.begin(shard)
        request = meta.Mutate(shard=shard, session=session, first_seq=first_seq, acked=1, ops=ops)
        return await self.shard(shard, "meta.mutate", request)

    async def begin(self, shard=0):
        """Open this test client's session on a metadata shard, creating the session if needed."""
        if not self.session:
            request = root.NewSession(client=self.process.member.name)
            self.session = (await self.root("root.session", request)).session
        await self.shard(shard, "meta.session", meta.OpenSession(shard=shard, session=self.session))
        return self.session


@contextlib.asynccontextmanager
async def connected(directory):
    """Yield a test RPC client whose connections are closed after the block."""
    member = Member(directory)
    async with trio.open_nursery() as nursery:
        await nursery.start(member.process.pool.run)
        await member.process.view.refresh()
        yield member
        nursery.cancel_scope.cancel()


def run_as(scenario, *directories):
    """Run an async function with one RPC client per node directory, and return its result."""

    async def main():
        async with contextlib.AsyncExitStack() as stack:
            members = [await stack.enter_async_context(connected(d)) for d in directories]
            return await scenario(*members)

    return trio.run(main)
