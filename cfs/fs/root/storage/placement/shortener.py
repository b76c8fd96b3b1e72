"""The `shorten` job, which removes surplus members from placement groups.

After a change to a narrower profile, groups have more members, and need more failure domains, than
necessary. A group is shortened once none of its segments has more fragments than the profile.
`reencode` has rewritten those segments, and this job waits for the collector to free them. It
reports them to the collector, which would otherwise ignore the remains of an abandoned write for
minutes. If such a segment is still referenced because it is unreadable, the members stay, and the
repair scheduler retries periodically. The `Mover` performs the removal.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import trio

from cfs.core.root.rates import default_rate
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.storage.placement.fragments import Fragments, batched
from cfs.fs.root.storage.placement.mover import Mover

GROUPS_AT_ONCE = 128
WAIT_S = 2.0


class Shortener:
    """Runs the job that shrinks placement groups to the width of the erasure profile (`shorten`).

    The caller registers `kind`; `free` is `Collector.free`.
    """

    def __init__(
        self,
        *,
        replica: RootReplica,
        mover: Mover,
        fragments: Fragments,
        free: Callable[[Iterable[bytes]], None],
    ) -> None:
        self._replica = replica
        self._mover = mover
        self._fragments = fragments
        self._free = free
        self.kind = JobKind(
            name="shorten",
            run=self.run,
            unit="members",
            key=lambda _spec: "shorten",
            rate=lambda: default_rate(replica.state, "move_rate"),
        )

    async def run(self, _job: Job, context: JobContext) -> dict[str, Any]:
        """Remove members from placement groups until none is wider than the erasure profile.

        The last member of a group is removed first.
        """
        await self._mover.settle(context)
        needed: set[int] = set()
        """The placement groups whose surplus members cannot be removed yet."""
        while True:
            widths = self._mover.widths()
            long = {
                group: record.members
                for group, record in enumerate(self._mover.lists())
                if len(record.members) > widths[group] and group not in needed
            }
            context.total = context.done + sum(
                len(members) - widths[g] for g, members in long.items()
            )
            if not long:
                return {"members": context.done, "groups_left": len(needed)}
            context.message = f"{len(long)} groups have more members than the profile needs"
            left = 0
            for batch in batched(long, GROUPS_AT_ONCE):
                ready = await self._ready({g: long[g] for g in batch}, widths, needed)
                if ready:
                    removed = await self._mover.cut(context, ready)
                    context.advance(removed)
                    left += removed
                    now = self._mover.lists()
                    needed |= {g for g in ready if len(now[g].members) >= len(long[g])}
            if not left:
                context.message = f"{len(long) - len(needed)} groups wait for the collector"
                await trio.sleep(WAIT_S)

    async def _ready(
        self, groups: dict[int, tuple[int, ...]], widths: list[int], needed: set[int]
    ) -> list[int]:
        """Return the placement groups with no segment wider than the current erasure profile.

        Groups in which such a segment is still referenced are added to `needed`.
        """
        waiting: set[int] = set()
        after: bytes | None = b""
        while after is not None:
            listing, after = await self._fragments.window(groups, after)
            wide: dict[bytes, int] = {}
            for group, segments in listing.items():
                for segment, copies in segments.items():
                    first = copies.held[0][1]
                    is_wide = first.data > 1 and first.data + first.parity > widths[group]
                    if is_wide and not copies.is_on_failed_disks:
                        wide[segment] = group
            garbage = await self._fragments.garbage(list(wide))
            self._free(garbage)
            needed |= {group for segment, group in wide.items() if segment not in garbage}
            waiting.update(wide.values())
        return [group for group in groups if group not in waiting]
