"""Lists a provisioner's claims and snapshots with their health, and reports free space."""

from __future__ import annotations

import stat
from collections.abc import Sequence

from cfs.core.api import claims, root
from cfs.core.api.provisioning import PAGE_MAX, Item, Items, Kind, ListItems, Name
from cfs.core.api.quota import TREE, UNLIMITED, VOLUME, Domain
from cfs.core.errors import Refused
from cfs.core.place import classes
from cfs.core.root import quotas
from cfs.core.root.quotas import QuotaPhase, QuotaRecord
from cfs.fs.client.entry_copier import EntryCopier
from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.fs.root.namespace.quotas import Quotas
from cfs.fs.root.provisioning import records
from cfs.fs.root.provisioning.grants import Area
from cfs.fs.root.provisioning.records import Provisioned
from cfs.fs.root.runtime.paths import CONCURRENCY
from cfs.fs.root.runtime.runtime import Runtime
from cfs.net.log import LOG
from cfs.net.tasks import run_all

FULL = 0.99
"""The share of its size from which a claim is reported as full."""


class Listing:
    """Answers the queries of provisioners."""

    def __init__(self, runtime: Runtime, usage: Quotas) -> None:
        self._runtime = runtime
        self._usage = usage

    async def one(self, files: Files, area: Area, name: Name) -> Items:
        """Return a claim or snapshot, if Kubernetes can know it."""
        entry = await records.find(files, area, name.kind, name.key)
        return Items(items=await self._describe(files, [entry] if entry else []))

    async def page(self, files: Files, areas: Sequence[Area], request: ListItems) -> Items:
        """Return the entries among the next names of one area, which may be none."""
        for area in sorted(areas, key=lambda area: area.number):
            if area.number < request.after[0]:
                continue
            cookie = request.after[1] if area.number == request.after[0] else 0
            directory = await records.find_directory(files, area, request.kind)
            if directory and (page := await EntryCopier(files, None).page(directory, cookie)):
                limit = max(1, min(request.limit, PAGE_MAX))
                page = page[: PAGE_MAX if request.source else limit]
                found = await _entries(files, area, request.kind, page)
                if request.source is not None:
                    found = {at: e for at, e in found.items() if e.item().source == request.source}
                cookies = sorted(found)[:limit]
                last = cookies[-1] if len(cookies) == limit else page[-1].cookie
                items = await self._describe(files, [found[at] for at in cookies])
                return Items(items=items, after=(area.number, last))
        return Items()

    async def free(self, area: Area, storage_class: str, space: root.FreeSpace) -> int:
        """Return the bytes that new files can take in a storage class of a volume."""
        if not storage_class:
            storage_class = (await self._runtime.paths.attributes(area.root)).storage_class
        name = classes.stored(storage_class)
        free = next((other.free for other in space.classes if other.name == name), space.free)
        domain = Domain(VOLUME, area.number)
        quota = quotas.find(self._runtime.replica.state, domain)
        if quota is not None and quota.bytes_hard != UNLIMITED:
            free = min(free, quota.bytes_hard - (await self._usage.used([domain]))[domain][0])
        return max(0, free)

    async def _describe(self, files: Files, entries: Sequence[Provisioned]) -> tuple[Item, ...]:
        domains: dict[int, Domain] = {}

        async def find_domain(entry: Provisioned) -> None:
            if (data := await records.find_data(files, entry.ino)) is not None:
                domains[entry.ino] = Domain(TREE, data.ino)

        ready = [e for e in entries if e.name.kind == Kind.CLAIM and e.record.ready]
        await run_all(find_domain, ready, at_once=CONCURRENCY)
        used = await self._usage.used(list(domains.values())) if domains else {}
        state = self._runtime.replica.state
        items = [e.item() for e in entries if e.name.kind == Kind.SNAPSHOT and e.record.cut_ms]
        for entry in ready:
            if (domain := domains.get(entry.ino)) is None:
                items.append(entry.item("its directory was removed: restore it with cfs undelete"))
            else:
                items.append(entry.item(_problem(quotas.find(state, domain), *used[domain][:2])))
        return tuple(items)


async def _entries(
    files: Files, area: Area, kind: Kind, page: Sequence[Listed]
) -> dict[int, Provisioned]:
    """Return the entries of a directory page by their position, without the damaged ones."""
    found: dict[int, Provisioned] = {}

    async def read(listed: Listed) -> None:
        name = Name(area.volume, kind, listed.name.decode(errors="replace"))
        if listed.kind == stat.S_IFDIR and claims.KEY.fullmatch(name.key):
            try:
                if (entry := await records.read(files, name, listed.ino)) is not None:
                    found[listed.cookie] = entry
            except Refused as error:
                LOG.warning("claim_not_listed", error=str(error))

    await run_all(read, page, at_once=CONCURRENCY)
    return found


def _problem(quota: QuotaRecord | None, size: int, inodes: int) -> str:
    if quota is None or quota.phase != QuotaPhase.ACTIVE or quota.bytes_hard == UNLIMITED:
        return "its size is not enforced, because its quota was removed: expand the claim"
    if size >= FULL * quota.bytes_hard:
        return "it is full: delete files, or expand the claim"
    if UNLIMITED != quota.inodes_hard <= inodes:
        return f"it has reached its limit of {quota.inodes_hard} inodes: delete files"
    return ""
