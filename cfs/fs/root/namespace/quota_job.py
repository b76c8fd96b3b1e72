"""The `quota` job, which enables or removes a quota.

    spec    kind, id
    result  marked

For a tree quota, the job first walks the tree top-down and marks every inode as belonging to it.
`cfs.core.meta.limiting` explains why concurrent changes are not missed. The cursor is the stack of
directories from the top to the current position, so any leader can resume there. Inodes that are
already marked stay marked.
"""

from __future__ import annotations

from typing import Any

import msgspec

from cfs.core.api.quota import TREE, Domain
from cfs.core.errors import Malformed, Refused
from cfs.core.ids import Ino, group_of, shard_of
from cfs.core.meta import commands as shard_commands
from cfs.core.meta.results import Marked
from cfs.core.root import quotas
from cfs.core.root.quotas import ForgetQuota, QuotaPhase
from cfs.fs.root.namespace.quotas import Quotas
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards

MARK_S = 60.0
"""The timeout for tagging one batch of files as belonging to a new directory quota.

It includes recalling the directory's leases.
"""
DEPTH_MAX = 2000
"""Maximum directory depth, which keeps the cursor below its size limit."""


class _Frame(msgspec.Struct, array_like=True):
    """The quota job's position in one directory while it walks a directory tree."""

    ino: int
    hash58: int = 0
    slot: int = -1


class QuotaJob:
    """Runs the quota job on the root Raft leader."""

    def __init__(self, *, replica: RootReplica, shards: Shards, worker: Quotas) -> None:
        self._replica = replica
        self._shards = shards
        self._worker = worker
        self.kind = JobKind(name="quota", run=self.run, unit="inodes", check=_check, key=_key)

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Run the remaining phases of enabling or removing a quota."""
        domain = Domain(job.spec["kind"], job.spec["id"])
        record = quotas.require(self._replica.state, domain)
        if record.phase == QuotaPhase.MARKING:
            await self._worker.prepare(domain)
            await self._walk(context, domain.id, project=domain.id, was=0)
            record = await self._worker.put(record, phase=QuotaPhase.LIMITING)
        if record.phase == QuotaPhase.LIMITING:
            context.message = "notifying shards and clients"
            await self._worker.enforce(record)
        elif record.phase == QuotaPhase.CLEARING:
            await self._worker.lift(domain)
            if domain.kind == TREE:
                await self._walk(context, domain.id, project=0, was=domain.id)
            await self._replica.propose(ForgetQuota(domain=domain))
        return {"marked": context.done}

    async def _walk(self, context: JobContext, top: int, *, project: int, was: int) -> None:
        stack = [_Frame(top)]
        if context.cursor:
            stack = msgspec.msgpack.decode(context.cursor, type=list[_Frame])
        while stack:
            frame = stack[-1]
            command = shard_commands.MarkTree(
                ino=frame.ino, project=project, was=was, hash58=frame.hash58, slot=frame.slot
            )
            group = group_of(shard_of(Ino(frame.ino)))
            page = await self._shards.command(group, command, timeout_s=MARK_S)
            assert isinstance(page, Marked)
            if page.end:
                stack.pop()
            else:
                frame.hash58, frame.slot = page.hash58, page.slot
                if page.ino:
                    if len(stack) >= DEPTH_MAX:
                        raise Refused(f"directory {page.ino} is more than {DEPTH_MAX} levels deep")
                    stack.append(_Frame(page.ino))
            context.advance(page.marked, cursor=msgspec.msgpack.encode(stack))
            context.message = f"{len(stack)} levels deep"


def _key(spec: dict[str, Any]) -> str:
    return f"quota {spec.get('kind')} {spec.get('id')}"


def _check(spec: dict[str, Any]) -> None:
    if set(spec) != {"kind", "id"} or not all(isinstance(v, int) for v in spec.values()):
        raise Malformed("a quota job is started by cfs quota set and cfs quota remove")
