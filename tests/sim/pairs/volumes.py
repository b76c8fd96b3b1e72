"""Steps with tenants' volumes beside the run's files, and the checks of their numbers and keys.

Each step uses a new volume and checks it itself, so the oracle need not know these files.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
from functools import partial
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.methods import META_LAYOUT
from cfs.core.api.quota import VOLUME, Domain
from cfs.core.api.volumes import Scope
from cfs.core.errors import CfsError, Refused
from cfs.core.ids import shard_of, volume_of_key
from cfs.core.root import quotas, snapshots, volume_keys, volumes
from cfs.fs.root.sites.install import Step
from cfs.fs.root.sites.set_aside import UnmergedChange
from tests.sim.pairs import steps
from tests.sim.pairs.rig import Rig
from tests.sim.pairs.shell import S3_OPTIONS
from tests.sim.pairs.site import Site
from tests.sim.pairs.timers import SETTLE_S

QUOTA_BYTES = 50 << 20
OPERATIONS = 100_000
SIZES = {"/small": 100, "/deep/er/large": 100_000}


class Tenant:
    """A volume and the files that its tenant has written."""

    def __init__(self, rig: Rig, name: str, number: int) -> None:
        self.rig, self.name, self.number = rig, name, number
        self.path = f"/.volumes/{name}"
        self.files: dict[str, bytes] = {}

    @classmethod
    async def create(cls, rig: Rig, name: str = "") -> Tenant | None:
        """Create a volume with limits and files; None if a mishap prevents that."""
        name = name or rig.new_name("v")
        try:
            number = (await rig.primary.command("volume_create", name=name))["number"]
        except Refused as error:
            rig.succeeded(False, error)
            return None
        rig.require(number not in rig.volume_numbers, f"the number {number} is given again")
        rig.volume_numbers.add(number)
        limits = {"bytes": QUOTA_BYTES, "operations_per_s": OPERATIONS}
        job = (await rig.primary.command("volume_set", name=name, **limits))["job"]
        rig.require(await rig.primary.follow(job), "the volume's quota is not set")
        tenant = cls(rig, name, number)
        for path, size in SIZES.items():
            await tenant.write(rig.primary, path, size)
        return tenant

    async def run(self, site: Site, work: Any) -> Any:
        return await site.client(work, Scope(self.number, tenant=True))

    async def write(self, site: Site, path: str, size: int = 100) -> bytes:
        data = self.files[path] = self.rig.rng.randbytes(size)

        async def work(files: Any) -> None:
            await files.make_directories(posixpath.dirname(path))
            await files.write_file(path, data, sync=True)

        await self.run(site, work)
        return data

    async def check(self, site: Site) -> None:
        """Require the tenant to read its files at a site, where the volume has its limits."""

        async def work(files: Any) -> dict[str, bytes]:
            return {path: bytes(await files.read_file(path)) for path in self.files}

        where = f"{self.name} at {site.name}"
        self.rig.require(await self.run(site, work) == self.files, f"{where} has other contents")
        (row,) = (await site.command("volume_list", name=self.name))["volumes"]
        found = row["number"], row["bytes_max"], row["operations_per_s"]
        wanted = self.number, QUOTA_BYTES, OPERATIONS
        self.rig.require(found == wanted, f"{where} is {found}, not {wanted}")

    def keys(self, site: Site) -> list[int]:
        return volume_keys.versions(site.cluster.root().state).get(self.number, [])

    async def remove(self) -> bool:
        """Remove the volume, and check that nothing of it is left at either site."""
        rig = self.rig
        exists = volumes.find(rig.primary.cluster.root().state, self.number) is not None
        if exists and not await rig.primary.job("volume_remove", name=self.name):
            rig.require(rig.is_held, f"{self.name} is not removed")
            return False
        for site in rig.sites if await rig.catch_up() else [rig.primary]:
            state = site.cluster.root().state
            plans = [plan for plan in snapshots.read_schedules(state) if plan.volume == self.number]
            quota = quotas.find(state, Domain(VOLUME, self.number))
            left = self.keys(site), volumes.find(state, self.number), plans, quota
            rig.require(not any(left), f"{site.name} still has {left}")
            names = await site.client(lambda files: files.list_directory("/.volumes"))
            rig.require(self.name.encode() not in [e.name for e in names], "the root is left")
        return True


async def use_volume(rig: Rig) -> bool:
    """Rotate a new volume's key, and read it at both sites."""
    if (tenant := await Tenant.create(rig)) is None:
        return False
    await rig.primary.command("key_rotate", volume=tenant.name)
    await tenant.write(rig.primary, "/later", 50_000)
    if await rig.primary.job("job_start", kind="reseal", spec={"volume": tenant.name}):
        rig.require(len(tenant.keys(rig.primary)) == 1, "the old keys of a volume stay")
    for site in rig.sites if await rig.catch_up() else [rig.primary]:
        await tenant.check(site)
    return True


async def remove_volume(rig: Rig) -> bool:
    """Remove a volume that a snapshot of / contains, once its hold ends; reuse its name."""
    if (tenant := await Tenant.create(rig)) is None:
        return False
    site, root = rig.primary, await rig.primary.command("resolve", path=tenant.path)
    await site.command("snapshot_schedule", scope=root["ino"], path=tenant.path, keep={"daily": 1})
    await steps.take_snapshot(rig)
    await rig.catch_up(5)

    async def protect(files: Any, *, held: bool) -> None:
        await files.retention.set_flags(
            (await files.walk(f"{tenant.path}/deep")).ino, immutable=True
        )
        await files.retention.set((await files.walk(f"{tenant.path}/small")).ino, legal_hold=held)

    await site.client(partial(protect, held=True))
    await site.job("volume_remove", name=tenant.name)
    await tenant.check(site)
    await site.client(partial(protect, held=False))
    with contextlib.suppress(Refused), trio.move_on_after(5):  # interrupt it
        job = (await site.command("volume_remove", name=tenant.name))["id"]
        while tenant.keys(site):  # noqa: ASYNC110 - polls the cluster
            await trio.sleep(0.002)
        await trio.sleep(rig.rng.random() / 50)
        await site.command("job_control", id=job, action="cancel")
    if not await tenant.remove():
        return False
    if successor := await Tenant.create(rig, tenant.name):
        await successor.check(rig.primary)
    return True


async def restore_volume(rig: Rig) -> bool:
    """Remove a volume, and bring it back from a backup."""
    tenant = await Tenant.create(rig)
    if tenant is None or not await steps.back_up(rig):
        return False
    number = max(await rig.backups())
    if not await tenant.remove():
        return False
    command = await rig.primary.backup("restore", "--path", tenant.path, "--backup", number)
    if command.code:
        rig.succeeded(number not in await rig.backups(), command.lines)
        return False
    restored = volumes.require(rig.primary.cluster.root().state, tenant.name).number
    rig.require(restored not in rig.volume_numbers, f"the number {restored} is given again")
    rig.volume_numbers.add(restored)
    tenant.number = restored
    await tenant.check(rig.primary)
    return True


async def commit_garbage(rig: Rig) -> bool:
    """Let a tenant commit extents that name nothing, or the chunk ids of another volume."""
    victim, tenant = await Tenant.create(rig), await Tenant.create(rig)
    if victim is None or tenant is None or rig.is_held or not await _is_replicating(rig):
        return False
    await victim.write(rig.primary, "/small")
    await victim.write(rig.primary, "/deep/er/large", 100_000)
    stolen = await victim.run(rig.primary, _extents)
    accepted = await tenant.run(rig.primary, lambda files: _commit(files, stolen))
    rig.require(accepted, "no invalid extent was committed")
    if rig.secondary is not None:
        await rig.catch_up(60)
        rig.require(await rig.catch_up(60) or rig.had_mishap, "garbage stops the replication")
        await victim.check(rig.secondary)
    elif not rig.had_mishap:
        await rig.primary.job("job_start", kind="reseal")
        rig.require(len(victim.keys(rig.primary)) == 1, "garbage stops the re-encryption")
    if not rig.has_backups and not rig.had_mishap:
        await _check_backup(rig, victim)
    await victim.check(rig.primary)
    return await tenant.remove()


async def diverge_and_fail_back(rig: Rig) -> bool:
    """Change volumes at both sites after a forced failover, and merge the changes."""
    if rig.had_mishap or not await steps.add_secondary(rig):
        return False
    old, new = rig.sites
    both, doomed, kept = [await Tenant.create(rig) for _ in range(3)]
    assert both
    assert doomed
    assert kept
    rig.require(await rig.catch_up(), "the volumes are not replicated")
    with rig.partitioned():
        await old.command("key_rotate")
        added = await Tenant.create(rig)
        theirs = await both.write(old, "/small")
        await both.write(old, "/deep/merged", 60_000)
        await doomed.write(old, "/late")
        rig.require(await old.job("volume_remove", name=kept.name), "no removal while cut off")
        namesake = await Tenant.create(rig, kept.name)
        await new.command("site_failover", site=new.name, accept_loss=True)
        await both.write(new, "/small")
        rig.require(await new.job("volume_remove", name=doomed.name), "no removal when promoted")
        with contextlib.suppress(Refused):
            await new.command("volume_create", name="rival")
            rig.require(False, "both sites give out volume numbers")
    await trio.sleep(SETTLE_S)
    job = (await new.command("site_failback"))["id"]
    rig.require(await new.wait_for(job) or await new.follow(job), "the failback failed")
    assert added
    assert namesake
    namesake.name += f"-{namesake.number}"
    for tenant in (both, added, kept, namesake):
        await tenant.check(old)
    rig.require(not doomed.keys(old) + doomed.keys(new), "a failback brings destroyed keys back")
    conflicts = await _conflicts(old)
    rig.require(f"{both.path}/small" in conflicts, f"the conflicts are {conflicts}")
    both.files[conflicts[f"{both.path}/small"].removeprefix(both.path)] = theirs
    await both.check(old)
    rig.require(await old.job("site_resolve", paths=[both.path], apply=True), "nothing is applied")
    both.files = {p: data for p, data in both.files.items() if "failback" not in p}
    both.files["/small"] = theirs
    await both.check(old)
    await _forge_conflicts(both, added)
    await old.job("site_resolve", paths=[both.path], apply=False)
    await added.check(old)
    return True


def check_keys(rig: Rig) -> None:
    """Check that no version has named two keys of a volume, at any site and at any time."""
    for site in rig.sites:
        server = site.cluster.root_server()
        for version, key in server.vault.volume_keys(site.cluster.root().state).items():
            is_same = not volume_of_key(version) or rig.keys.setdefault(version, key) == key
            rig.require(is_same, f"{site.name} has another key under the version {version:x}")


async def check_namespace(rig: Rig) -> None:
    """Check that fsck finds nothing in a run with volumes."""
    if rig.volume_numbers and not rig.had_mishap:
        number = (await rig.primary.command("job_start", kind="fsck"))["id"]
        rig.require(await rig.primary.follow(number), "fsck failed")
        findings = rig.primary.cluster.root_server().jobs.find(number).result["findings"]
        rig.require(not findings, f"fsck has {findings} findings: {await rig.primary.problems()}")


async def _conflicts(site: Site) -> dict[str, str]:
    pages = [await site.command("site_conflicts")]
    while cursor := pages[-1]["cursor"]:
        pages.append(await site.command("site_conflicts", cursor=cursor))
    return dict(pair for page in pages for pair in page["conflicts"])


async def _forge_conflicts(tenant: Tenant, victim: Tenant) -> None:
    """Write a list of conflicts and a journal that name another volume's files."""
    site, area = tenant.rig.primary, "/.cfs-failback/forged-1"
    root = (await site.command("resolve", path=victim.path))["ino"]
    besides = b"/small", f"/../{victim.name}/small".encode(), b"/..", b"/deep/../.."
    entries = [
        UnmergedChange(path=b"/x", change="added", reason="", beside=path) for path in besides
    ]
    journal = [Step(b"/small", root, built=1)]
    temporary = f"/{journal[0].temporary.decode()}"
    await victim.write(site, temporary)

    async def work(files: Any) -> None:
        for name, value in (
            ("index/0", entries),
            ("index/1", "junk"),
            ("work/j.building", journal),
        ):
            await files.make_directories(posixpath.dirname(f"{area}/{name}"))
            await files.write_file(f"{area}/{name}", msgspec.msgpack.encode(value), sync=True)

    await tenant.run(site, work)


async def _is_replicating(rig: Rig) -> bool:
    return rig.secondary is None or await rig.catch_up()


async def _check_backup(rig: Rig, victim: Tenant) -> None:
    """Back up to a repository of its own, which lacks the garbage, and restore the victim."""
    place, copy = rig.new_name("garbage"), f"{victim.path}/copy"
    await rig.primary.backup("create", repository=place)
    options = ("--path", victim.path, "--to", copy)
    command = await rig.primary.backup("restore", *options, repository=place)
    rig.require(not command.code, f"garbage spoils another volume's backup: {command.lines}")
    victim.files |= {f"/copy{path}": data for path, data in victim.files.items()}
    await rig.primary.command(
        "backup_forget", location=f"s3://bucket/{place}", endpoint=S3_OPTIONS[1]
    )


async def _extents(files: Any) -> list[meta.Extent]:
    extents = []
    for path in SIZES:
        attr = await files.walk(path)
        shard = shard_of(attr.ino)
        request = meta.Layout(shard=shard, session=0, ino=attr.ino, offset=0, length=attr.size)
        reply = await files.client.router.call(
            shard + 1, META_LAYOUT, request, deadline=files.client.deadline()
        )
        extents += reply.extents
    return extents


async def _commit(files: Any, stolen: list[meta.Extent]) -> int:
    """Overwrite a readable file with invalid variants of its extents; count the accepted ones."""
    *_, own = extents = await _extents(files)
    inline = replace(extents[0], kind=meta.ExtentKind.INLINE, segment=b"", inline=b"x" * 60)
    variants = [
        *(replace(own, chunk_id=each.chunk_id, raw=each.raw) for each in stolen),
        *(replace(inline, chunk_id=each.chunk_id, stored=each.stored) for each in stolen),
        replace(own, segment=own.segment[:-2] + b"\xff\xff"),
        replace(own, segment=own.segment[:8] + b"\x09" + own.segment[9:]),
        replace(own, chunk_id=b"a" * 32, data=255, parity=255),
        replace(own, chunk_id=b"b" * 32, at=1 << 30, segment_length=1 << 31),
        replace(own, chunk_id=b"c" * 32, at=0, stored=10, segment_length=20),
        replace(own, chunk_id=b"d" * 32, key_version=own.key_version + 9),
        replace(own, chunk_id=b"e" * 32, raw=1 << 31),
    ]
    ino = (await files.walk("/deep/er/large")).ino
    handle = await files.open(ino, os.O_WRONLY)
    await files.write(handle, 0, b"x")
    await files.fsync(handle)
    accepted = 0
    for at, variant in enumerate(variants):
        extent = replace(variant, offset=at << 26, length=1, skip=0, frames=b"")
        commit = meta.Commit(ino=ino, extents=(extent,), mtime_ns=1)
        with contextlib.suppress(CfsError):  # the shard may recognise some
            await files.client.session.mutate(
                shard_of(ino), commit, deadline=files.client.deadline()
            )
            accepted += 1
    return accepted
