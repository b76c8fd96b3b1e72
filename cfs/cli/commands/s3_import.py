"""`cfs s3 import`: copies the users, buckets and objects of a running MinIO."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cfs.cli.calls import call_root, run_once
from cfs.cli.commands.snapshot import call_admin
from cfs.cli.gateway_volumes import warn_about_gateways
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.meter import Meter
from cfs.cli.output.report import Events, report
from cfs.cli.secret_input import SecretFile, read_secret_key
from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.methods import ROOT_MAP
from cfs.core.api.root import GetMap
from cfs.core.api.volumes import DEFAULT_NAME, check_name, path_of
from cfs.core.errors import CfsError, Malformed, NotFound, Refused
from cfs.fs.display.escaping import one_line
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.s3_identity import Identity, identity_of
from cfs.fs.root.runtime.jobs.progress import amount

if TYPE_CHECKING:
    from cfs.fs.gateway.s3.minio.identities import Deployment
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
    user: Annotated[str, typer.Option(help="The buckets' owner in CFS. Default: you.")] = "",
    volume: Annotated[str, typer.Option(help="The volume to copy into. Default: default.")] = "",
    ca: Annotated[Path | None, typer.Option(help="PEM file with the CA of MinIO.")] = None,
    directory: Administrator = ADMIN,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Copy the users, buckets and object versions of a running MinIO.

    Users keep their keys and their rights, and objects their versions, times, metadata, tags and
    locks. MinIO's root user acts as --user. MinIO is only read. Repeat the command to copy what has
    changed since; each pass also replaces the settings and policies of its buckets. The copy of
    a bucket that MinIO has removed is closed, and deleted only with --delete and --bucket. The
    command lists what CFS cannot take over, and fails if it could not copy a key, a bucket or an
    object, or if MinIO has counted more objects than it lists.
    """
    from cfs.fs.gateway.s3.minio import identities  # noqa: PLC0415 - slow import
    from cfs.fs.gateway.s3.minio.source import Source  # noqa: PLC0415 - slow import
    from cfs.fs.gateway.s3.minio.tally import Tally  # noqa: PLC0415 - slow import

    def say(kind: str, message: str) -> None:
        start = "not carried over" if kind == "omitted" else kind
        report(kind, f"{start}: {one_line(message)}", as_json=as_json, message=message)

    owner, volume, tally = identity_of(user, ""), volume or DEFAULT_NAME, Tally(say)
    _check_cluster(directory, volume)
    certificate = ca.read_text(errors="replace") if ca else ""
    if ca and "BEGIN CERTIFICATE" not in certificate:
        raise ConfigurationError(f"{ca} holds no certificate; give a PEM file with --ca")
    with closing(Source(url, root_user, read_secret_key(secret_file), certificate)) as source:
        deployment = identities.read_deployment(source, tally.omit)
        present, wanted = source.buckets(), bucket or []
        removed = [name for name in wanted if name not in present]
        if removed and not delete:
            raise NotFound(f"{source.url} has no bucket {removed[0]}; check --bucket")
        names = _unmapped(directory, wanted or present, volume, tally)
        uids = _import_keys(directory, deployment, owner, volume, tally)
        with Meter("import", unit="bytes", as_json=as_json) as meter:
            tally.advance = meter.advance
            job = _Pass(directory, source, deployment, uids, owner, volume, tally, delete)
            run_once(job.copy, names, present, not wanted)
    warn_about_gateways(directory, "s3", "" if volume == DEFAULT_NAME else volume)
    counts = tally.counts
    report("imported", _summary(counts), as_json=as_json, **dataclasses.asdict(counts))
    if counts.failures:
        raise CfsError("the copy is incomplete; correct what has failed, and repeat the command")


def _check_cluster(directory: Path, volume: str) -> None:
    cluster_map = call_root(directory, ROOT_MAP, GetMap(have_epoch=0)).map
    assert cluster_map is not None
    levels.require(levels.S3_IMPORT, cluster_map.level, "cfs s3 import")
    if cluster_map.follows:
        raise Refused(f"this site is a read-only secondary; import at {cluster_map.follows}")
    if volume != DEFAULT_NAME:
        call_admin(directory, admin.VolumeList(name=check_name(volume)))  # names an unknown one


def _unmapped(directory: Path, wanted: list[str], volume: str, tally: Tally) -> list[str]:
    """Return those buckets for which the cluster has no definition of its own."""
    names = sorted(set(wanted))
    for row in call_admin(directory, admin.S3BucketList()).buckets:
        if row.volume == volume and row.name in names and (row.path or row.public):
            names.remove(row.name)
            tally.fail(f"bucket {row.name}: CFS maps or publishes it; see cfs s3 bucket remove")
    return names


def _import_keys(
    directory: Path, deployment: Deployment, owner: Identity, volume: str, tally: Tally
) -> dict[str, int]:
    """Import the access keys, and return the uids of those that policies limit.

    Raises Refused for the root user's key: no policy gives access unless its author has a key.
    """
    from cfs.fs.gateway.s3.minio.identities import UIDS, assign_uids  # noqa: PLC0415 - slow import

    rows = {row.access: row for row in call_admin(directory, admin.S3KeyList()).keys}
    uids = assign_uids(deployment.identities, {access: row.uid for access, row in rows.items()})
    root = deployment.identities[0].access
    for one in deployment.identities:
        acts_as: Identity = owner | {"user": root}
        if not one.is_root:
            uid = uids[one.access]
            acts_as = {"user": one.access, "uid": uid, "gid": uid, "groups": ()}
        request = admin.S3KeyImport(access=one.access, secret=one.secret, **acts_as, volume=volume)
        try:
            _import_key(directory, request, rows.pop(one.access, None))
        except (Malformed, Refused) as error:
            if one.access == root:
                raise
            tally.fail(f"access key {one.access}: {error}")
        else:
            tally.counts.keys += 1
    for row in rows.values():
        if row.volume == volume and (row.uid in UIDS or row.user == root):
            tally.omit(f"the revocation of access key {row.access}; see cfs s3 key remove")
    return uids


def _import_key(directory: Path, request: admin.S3KeyImport, had: admin.S3KeyRow | None) -> None:
    """Import a key, replacing it if an earlier pass has imported it with another secret."""
    try:
        call_admin(directory, request)
    except Refused:
        same = request.user, request.uid, request.volume
        if had is None or had.grants or (had.user, had.uid, had.volume) != same:
            raise
        call_admin(directory, admin.S3KeyRemove(access=request.access))
        call_admin(directory, request)


@dataclasses.dataclass(frozen=True)
class _Pass:
    """One pass over the buckets."""

    directory: Path
    source: Source
    deployment: Deployment
    uids: Mapping[str, int]
    owner: Identity
    volume: str
    tally: Tally
    delete: bool

    async def copy(self, names: list[str], present: list[str], is_whole: bool) -> None:  # noqa: FBT001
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
            buckets = BucketImport(copier, self.deployment, self.uids, root, owner)
            removed = RemovedBuckets(copier, self.deployment.id, root)
            if is_whole:
                await removed.close_all(present)
            for name in names:
                await (buckets.run if name in present else removed.delete)(name)


def _summary(counts: Counts) -> str:
    versions = (
        f"versions: {counts.copied} copied ({amount(counts.copied_bytes)}), {counts.updated} "
        f"updated, {counts.deleted} deleted, {counts.unchanged} unchanged"
    )
    lines = [f"access keys: {counts.keys}, buckets: {counts.buckets}", versions]
    if counts.postponed:
        lines.append(f"objects that changed meanwhile: {counts.postponed}; repeat the command")
    return "\n".join(lines)
