"""`cfs s3 import`: copies the users, buckets and objects of a running MinIO."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from cfs.cli.calls import call_root, run_once
from cfs.cli.commands.snapshot import call_admin
from cfs.cli.gateway_volumes import warn_about_gateways
from cfs.cli.legacy_import import import_owner_keys
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.meter import Meter
from cfs.cli.output.report import Events, report
from cfs.cli.propagation import wait_for_gateways
from cfs.cli.secret_input import SecretFile, read_secret_key
from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.methods import ROOT_MAP
from cfs.core.api.root import GetMap
from cfs.core.api.s3_users import UIDS
from cfs.core.api.volumes import DEFAULT_NAME, check_name, path_of
from cfs.core.errors import CfsError, NotFound, Refused
from cfs.fs.display.escaping import one_line
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.s3_identity import Identity, identity_of
from cfs.fs.root.runtime.jobs.progress import amount

if TYPE_CHECKING:
    from cfs.fs.gateway.s3.minio.buckets import BucketImport
    from cfs.fs.gateway.s3.minio.identities import Deployment
    from cfs.fs.gateway.s3.minio.removed import RemovedBuckets
    from cfs.fs.gateway.s3.minio.source import Source
    from cfs.fs.gateway.s3.minio.tally import Counts, Tally


def import_minio(
    url: Annotated[str, typer.Argument(help="MinIO's S3 address, such as http://minio:9000.")],
    root_user: Annotated[str, typer.Option(help="The name of MinIO's root user.")],
    secret_file: SecretFile = Path("-"),
    bucket: Annotated[
        list[str] | None, typer.Option(help="Copy this bucket. Repeatable. Default: all.")
    ] = None,
    delete: Annotated[  # noqa: FBT002
        bool, typer.Option("--delete", help="Delete the copies of what MinIO has deleted.")
    ] = False,
    rights_only: Annotated[  # noqa: FBT002
        bool,
        typer.Option(
            "--rights-only", help="Only convert the users and policies of a 1.2.0 import."
        ),
    ] = False,
    user: Annotated[str, typer.Option(help="The buckets' owner in CFS. Default: you.")] = "",
    volume: Annotated[str, typer.Option(help="The volume to copy into. Default: default.")] = "",
    ca: Annotated[Path | None, typer.Option(help="PEM file with the CA of MinIO.")] = None,
    directory: Administrator = ADMIN,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Copy the users, buckets and object versions of a running MinIO.

    Users, groups, policies and keys stay as they are, and objects keep their versions, times,
    metadata, tags and locks. MinIO's root user acts as --user. MinIO is only read. Repeat the
    command to copy what has changed since; each pass also replaces the imported users and the
    settings and policies of its buckets, and removes the users that MinIO has removed. The copy of
    a removed bucket is closed to users, and is deleted only with --delete and --bucket. The command
    lists what CFS cannot take over, and fails if it could not copy a user, a key, a bucket or an
    object, such as one that MinIO does not list.
    """
    from cfs.fs.gateway.s3.minio import identities  # noqa: PLC0415 - slow import
    from cfs.fs.gateway.s3.minio.source import Source  # noqa: PLC0415 - slow import
    from cfs.fs.gateway.s3.minio.tally import Tally  # noqa: PLC0415 - slow import

    def say(kind: str, message: str) -> None:
        start = "not carried over" if kind == "omitted" else kind
        report(kind, f"{start}: {one_line(message)}", as_json=as_json, message=message)

    owner, volume, tally = identity_of(user, ""), volume or DEFAULT_NAME, Tally(say)
    if rights_only and delete:
        raise ConfigurationError("--rights-only changes no object; omit it, or omit --delete")
    level = _check_cluster(directory, volume, rights_only=rights_only)
    certificate = _read_certificate(ca) if ca else ""
    with closing(Source(url, root_user, read_secret_key(secret_file), certificate)) as source:
        deployment = identities.read_deployment(source, tally.omit)
        present, wanted = source.buckets(), bucket or []
        removed = [name for name in wanted if name not in present]
        if removed and not delete:
            raise NotFound(f"{source.url} has no bucket {removed[0]}; check --bucket")
        names = _unmapped(directory, wanted or present, volume, tally)
        if rights_only:
            deployment = _without_revivals(directory, deployment, volume, tally)
        job = _Pass(directory, source, deployment, owner, volume, tally, delete, rights_only)
        run_once(job.close_ended, present)  # before a user gets the rights to a new namesake
        imported = None
        if level >= levels.S3_USERS:
            imported = _import_users(directory, deployment, owner, volume, tally)
        else:
            import_owner_keys(directory, deployment, owner, volume, tally)
        with Meter("import", unit="bytes", as_json=as_json) as meter:
            tally.advance = meter.advance
            is_alone = run_once(job.copy, names, present, not wanted)
    if imported and (imported.leftovers or imported.affected):
        _end_leftovers(directory, imported.leftovers, tally, is_alone=is_alone)
        wait_for_gateways(directory)
    warn_about_gateways(directory, "s3", "" if volume == DEFAULT_NAME else volume)
    counts = tally.counts
    report("imported", _summary(counts), as_json=as_json, **dataclasses.asdict(counts))
    if counts.failures:
        raise CfsError("the copy is incomplete; correct what has failed, and repeat the command")


def _read_certificate(ca: Path) -> str:
    certificate = ca.read_text(errors="replace")
    if "BEGIN CERTIFICATE" not in certificate:
        raise ConfigurationError(f"{ca} holds no certificate; give a PEM file with --ca")
    return certificate


def _check_cluster(directory: Path, volume: str, *, rights_only: bool) -> int:
    """Return the feature level of a cluster that can take an import."""
    cluster_map = call_root(directory, ROOT_MAP, GetMap(have_epoch=0)).map
    assert cluster_map is not None
    levels.require(levels.S3_IMPORT, cluster_map.level, "cfs s3 import")
    if rights_only:
        levels.require(levels.S3_USERS, cluster_map.level, "cfs s3 import --rights-only")
    if cluster_map.follows:
        raise Refused(f"this site is a read-only secondary; import at {cluster_map.follows}")
    if volume != DEFAULT_NAME:
        call_admin(directory, admin.VolumeList(name=check_name(volume)))  # names an unknown one
    return cluster_map.level


def _unmapped(directory: Path, wanted: list[str], volume: str, tally: Tally) -> list[str]:
    """Return those buckets for which the cluster has no definition of its own."""
    names = sorted(set(wanted))
    for row in call_admin(directory, admin.S3BucketList()).buckets:
        if row.volume == volume and row.name in names and (row.path or row.public):
            names.remove(row.name)
            tally.fail(f"bucket {row.name}: CFS maps or publishes it; see cfs s3 bucket remove")
    return names


def _without_revivals(
    directory: Path, deployment: Deployment, volume: str, tally: Tally
) -> Deployment:
    """Keep disabled what CFS has disabled, and disable the keys that it lacks: it may be in use."""
    working = {row.access for row in call_admin(directory, admin.S3KeyList()).keys if row.enabled}
    listed = call_admin(directory, admin.S3UserList(volume=volume))
    users_off = {row.name for row in listed.users if not row.enabled}
    groups_off = {row.name for row in listed.groups if not row.enabled}
    for key in deployment.keys:
        if key.enabled and key.access not in working:
            tally.report(
                "note",
                f"access key {key.access} is disabled, because it did not work in CFS; to use it, "
                f"run cfs s3 key set {key.access} --enable",
            )
    return deployment._replace(
        keys=tuple(replace(k, enabled=k.enabled and k.access in working) for k in deployment.keys),
        users=tuple(
            replace(u, enabled=u.enabled and u.name not in users_off) for u in deployment.users
        ),
        groups=tuple(
            replace(g, enabled=g.enabled and g.name not in groups_off) for g in deployment.groups
        ),
    )


def _import_users(
    directory: Path, deployment: Deployment, owner: Identity, volume: str, tally: Tally
) -> admin.S3UsersImported:
    """Import the users, groups, policies and keys. Raises Refused for the root user's key."""
    ids = {"uid": owner["uid"], "gid": owner["gid"], "groups": owner["groups"]}
    request = admin.S3UsersImport(
        origin=deployment.id,
        keys=tuple(key if key.s3_user else replace(key, **ids) for key in deployment.keys),
        users=deployment.users,
        groups=deployment.groups,
        policies=deployment.policies,
        volume=volume,
    )
    imported = call_admin(directory, request)
    tally.counts.users, tally.counts.keys = imported.users, imported.keys
    for name in imported.removed:
        tally.report("removed", name)
    if imported.affected:
        tally.report("changed", f"the rights of the access keys {', '.join(imported.affected)}")
    for message in imported.notes:
        tally.report("note", message)
    for message in imported.renamed:
        tally.omit(message)
    for message in imported.failures:
        tally.fail(message)
    return imported


def _end_leftovers(
    directory: Path, leftovers: Collection[str], tally: Tally, *, is_alone: bool
) -> None:
    """Remove the keys that an import below level 13 has made, and that MinIO no longer has.

    Such a key does not name its deployment, and one that acts as the owner may be the owner's own.
    """
    for row in call_admin(directory, admin.S3KeyList()).keys if leftovers else ():
        if row.access in leftovers and is_alone and row.uid in UIDS:
            call_admin(directory, admin.S3KeyRemove(access=row.access))
            tally.report("removed", f"access key {row.access}")
        elif row.access in leftovers:
            tally.omit(f"the revocation of access key {row.access}; see cfs s3 key remove")


@dataclasses.dataclass(frozen=True)
class _Pass:
    """One pass over the buckets."""

    directory: Path
    source: Source
    deployment: Deployment
    owner: Identity
    volume: str
    tally: Tally
    delete: bool
    rights_only: bool

    async def close_ended(self, present: list[str]) -> None:
        """Close the copies of the buckets that MinIO has removed, or has made again."""
        async with self._open() as (buckets, removed):
            await removed.close_all(present)
            await buckets.close_predecessors(present)

    async def copy(self, names: list[str], present: list[str], is_whole: bool) -> bool:  # noqa: FBT001
        """Copy buckets, and return whether the volume has those of no other MinIO."""
        async with self._open() as (buckets, removed):
            if is_whole:
                await buckets.report_strangers()
            run = buckets.run_policy if self.rights_only else buckets.run
            for name in names:
                await (run if name in present else removed.delete)(name)
            return not await buckets.has_other_deployments()

    @asynccontextmanager
    async def _open(self) -> AsyncIterator[tuple[BucketImport, RemovedBuckets]]:
        from cfs.fs.gateway.s3.minio.buckets import BucketImport  # noqa: PLC0415 - slow import
        from cfs.fs.gateway.s3.minio.objects import Copier  # noqa: PLC0415 - slow import
        from cfs.fs.gateway.s3.minio.removed import RemovedBuckets  # noqa: PLC0415 - slow import
        from cfs.fs.gateway.s3.objects.tree import Principal  # noqa: PLC0415 - slow import
        from cfs.fs.node.client_node import open_files  # noqa: PLC0415 - slow import
        from cfs.net.system import SystemEntropy, TrioThreads  # noqa: PLC0415 - slow import

        async with open_files(self.directory) as files:
            copier = Copier(
                files=files,
                source=self.source,
                tally=self.tally,
                clock=files.client.clock,
                threads=TrioThreads(),
                entropy=SystemEntropy(),
                delete=self.delete,
            )
            root = (await files.walk(path_of(self.volume))).ino
            owner = Principal(self.owner["uid"], self.owner["gid"], None)
            yield (
                BucketImport(copier, self.deployment, root, owner),
                RemovedBuckets(copier, self.deployment, root),
            )


def _summary(counts: Counts) -> str:
    versions = (
        f"versions: {counts.copied} copied ({amount(counts.copied_bytes)}), {counts.updated} "
        f"updated, {counts.deleted} deleted, {counts.unchanged} unchanged"
    )
    lines = [
        f"users: {counts.users}, access keys: {counts.keys}, buckets: {counts.buckets}",
        versions,
    ]
    if counts.postponed:
        lines.append(f"objects that changed meanwhile: {counts.postponed}; repeat the command")
    return "\n".join(lines)
