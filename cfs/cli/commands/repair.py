"""`cfs admin repair`: fetches lost data back from the other site or from a full backup."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from cfs.cli.backup_options import MasterKey
from cfs.cli.backup_store import CaFile, Credentials, Endpoint, Region
from cfs.cli.calls import call_admin, run_once
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.meter import Meter
from cfs.cli.output.report import Events, report
from cfs.cli.repository import Keys, open_repository
from cfs.cli.saved_key import read_saved_key
from cfs.core.api import admin
from cfs.core.errors import Corrupt
from cfs.fs.backup import manifest
from cfs.fs.backup.store import Store
from cfs.fs.display.escaping import one_line
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.readiness.drill import open_admin


def repair(
    *,
    dest: Annotated[
        str,
        typer.Option(
            "--from-backup",
            metavar="DEST",
            help="Use the full backups in this directory or s3://BUCKET/PREFIX.",
        ),
    ] = "",
    deep: Annotated[
        bool, typer.Option("--deep", help="Read all data, instead of probing each segment.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only report what is lost.")] = False,
    key_files: MasterKey = None,
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    ca: CaFile = None,
    as_json: Events = False,
    directory: Administrator = ADMIN,
) -> None:
    """Fetch lost data back from the other site or from a full backup.

    Only the chunks that cannot be read are replaced, in snapshots too, so no file goes back to an
    older version. The cluster stays in use. If the command is interrupted, run it again.
    """
    from cfs.fs.recovery import chunk_repair  # noqa: PLC0415 - the data path is slow to import

    if not dest and (key_files or endpoint or region or credentials or ca):
        raise ConfigurationError(
            "--master-key and the --s3 options apply to a backup: add --from-backup"
        )
    if dest and dry_run:
        raise ConfigurationError("--dry-run reads no backup: omit --from-backup")
    peer = "" if dest or dry_run else call_admin(directory, admin.SiteStatus()).peer
    repository = (
        open_repository(dest, directory, endpoint, region, credentials, ca) if dest else None
    )
    keys = Keys(read_saved_key(key_files), directory)

    async def run() -> chunk_repair.Repaired:
        backups = None
        if repository is not None:
            store = Store(repository.objects)
            await manifest.select(store)
            numbers = await manifest.numbers(store)
            backups = chunk_repair.BackupChunks(store, await keys.keyring(), numbers)
        async with open_admin(directory) as process:
            run = chunk_repair.ChunkRepair(
                process, from_site=bool(peer), backups=backups, deep=deep
            )
            with Meter("repair", unit="segments", total=0, as_json=as_json) as meter:
                return await run.run(meter.advance)

    result, source = run_once(run), dest or peer
    line = f"checked {result.segments_checked} segments: {result.chunks_lost} lost chunks"
    if result.chunks_lost and source:
        line += f", {result.chunks_repaired} fetched back from {source}"
    lines = [line, *(f"damaged: {path}" for path in result.damaged_files)]
    report("repaired", "\n".join(map(one_line, lines)), as_json=as_json, **asdict(result))
    if left := result.chunks_lost - result.chunks_repaired:
        advice = "run this without --dry-run" if dry_run else "try another source (--from-backup)"
        raise Corrupt(f"{left} chunks remain lost: {advice}, or replace the damaged files")
