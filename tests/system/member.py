"""Speaks to a cluster as whoever lives in a directory: messages that no command would send."""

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
    """One identity of the cluster; `recalls` are those that leaders have sent it."""

    def __init__(self, directory):
        self.recalls = []
        self.answers = True
        """Whether it gives back what it is asked for."""
        self.process = Process(directory, handlers={"client.recall": self.on_recall})
        self.router = Router(self.process.pool, self.process.view, Limits())
        self.session = 0

    async def on_recall(self, _context, request, _payload):
        self.recalls.append(request)
        if not self.answers:
            await trio.sleep_forever()
        return Empty()

    def node(self, name):
        """Give a node's number."""
        return next(n.node_id for n in self.process.view.map.nodes if n.name == name)

    async def call(self, node, method, request, payload=b"", *, timeout_s=CALL_S):
        number = node if isinstance(node, int) else self.node(node)
        return await self.process.pool.call(number, method, request, payload, timeout_s=timeout_s)

    async def root(self, method, request):
        return await self.process.leader.ask(method, request)

    async def shard(self, shard, method, request, *, timeout_s=CALL_S):
        """Ask the leader of a shard."""
        deadline = trio.current_time() + timeout_s
        return await self.router.ask(group_of(shard), method, request, deadline=deadline)

    async def mutate(self, shard, *ops, first_seq=1):
        """Send operations under this member's session; give the reply."""
        session = await self.begin(shard)
        request = meta.Mutate(shard=shard, session=session, first_seq=first_seq, acked=1, ops=ops)
        return await self.shard(shard, "meta.mutate", request)

    async def begin(self, shard=0):
        """Have a session of one's own, open in a shard."""
        if not self.session:
            asked = root.NewSession(client=self.process.member.name)
            self.session = (await self.root("root.session", asked)).session
        await self.shard(shard, "meta.session", meta.OpenSession(shard=shard, session=self.session))
        return self.session


@contextlib.asynccontextmanager
async def speaking(directory):
    """Give a `Member` whose connections end with the block."""
    member = Member(directory)
    async with trio.open_nursery() as nursery:
        await nursery.start(member.process.pool.run)
        await member.process.view.refresh()
        yield member
        nursery.cancel_scope.cancel()


def speak(story, *directories):
    """Run an async story with one `Member` for each directory; give what it returns."""

    async def main():
        async with contextlib.AsyncExitStack() as stack:
            members = [await stack.enter_async_context(speaking(d)) for d in directories]
            return await story(*members)

    return trio.run(main)
