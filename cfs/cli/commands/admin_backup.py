"""`cfs admin backup`: back up the metadata to a directory or bucket; see `cfs.fs.recovery`."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Annotated, Any

import trio
import typer

from cfs.cli.backup_store import Credentials, Endpoint, Region, open_store, report_proxy
from cfs.cli.calls import call_admin, run_once
from cfs.cli.commands.jobs import ADMIN
from cfs.cli.commands.jobs import Directory as AdminDirectory
from cfs.cli.output.meter import Meter
from cfs.cli.output.report import Events, Json, report
from cfs.core.api import admin
from cfs.core.errors import (
    Corrupt,
    Refused,
)
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node.process import Process, configuration_of
from cfs.fs.node.quantity import parse_rate
from cfs.fs.recovery.directory import Directory
from cfs.fs.recovery.format import (
    MASTER_KEY,
    find_master_key,
    read_manifest,
    root_state,
    save_master_key,
)
from cfs.fs.recovery.port import Objects
from cfs.fs.recovery.writer import Backup, require_external
from cfs.fs.root.runtime.jobs.pace import Pace
from cfs.net.tasks import open_tasks


def backup(
    dest: Annotated[
        str, typer.Argument(help="A directory or s3://BUCKET/PREFIX. Reuse it for every backup.")
    ],
    with_key: Annotated[
        Path | None,
        typer.Option(
            "--with-key", help="Also save the master key from this metadata node directory."
        ),
    ] = None,
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    rate: Annotated[
        str, typer.Option("--max-rate", help="Rate limit in bytes per second: 50M, 1G or none.")
    ] = "none",
    as_json: Events = False,  # noqa: FBT002
    directory: AdminDirectory = ADMIN,
) -> None:
    """Back up the metadata, online and incrementally.

    This is not a backup of your files. It saves directory entries, attributes and extent maps,
    unencrypted, in case all metadata nodes are lost. Restoring it requires the storage nodes and
    the master key. To back up the files too, use cfs backup.
    """
    section = configuration_of(directory).s3 if dest.startswith("s3://") else None
    objects = open_store(dest, endpoint, region, credentials, section)
    report_proxy(objects)
    summary = run_once(_run, directory, objects, parse_rate(rate), as_json)
    if with_key is not None:
        save_master_key(objects, NodeDirectory(with_key).settled_master_key())
    has_key = (
        find_master_key(objects, root_state(objects, read_manifest(objects, summary["name"])))
        is not None
    )
    message = (
        f"{summary['name']}: {summary['records']} records of {summary['groups']} groups in "
        f"{summary['pieces']} pieces, {summary['new']} of them new ({summary['new_bytes']} bytes)\n"
    )
    if summary["later"]:
        message += (
            "metadata nodes restarted during the backup, so some groups were captured "
            "later than others: back up again, or run cfs admin fsck after a restore\n"
        )
    message += (
        f"the master key is in {dest}/{MASTER_KEY}: protect it, because it decrypts all data"
        if has_key
        else "the master key is not in the backup: store it separately (cfs key split)"
    )
    report("backup", message, as_json=as_json, **summary, master_key=has_key)


def forget_backup(*, as_json: Json = False, directory: AdminDirectory = ADMIN) -> None:
    """Stop keeping data for the last metadata backup.

    Until the next metadata backup, the cluster keeps the data that it has rechunked or re-encrypted
    since the last one. This frees that data, and keeps no more until you back up again.

    Warning: after a restore of an existing metadata backup, those files cannot be read.
    """
    call_admin(directory, admin.MetadataBackupForget())
    report("forgotten", "no data is kept for metadata backups until the next one", as_json=as_json)


async def _run(directory: Path, objects: Objects, rate: int, as_json: bool) -> dict[str, Any]:  # noqa: FBT001
    process = Process(directory)
    async with open_tasks() as tasks:
        await tasks.start(process.pool.run)
        await process.view.refresh()
        await tasks.start(process.view.run)  # shards may move meanwhile
        if isinstance(objects, Directory):
            await require_external(process, Path(objects.location))
        before = await trio.to_thread.run_sync(objects.names, "manifests")
        total = 0
        if before:
            with contextlib.suppress(Corrupt, Refused):  # only needed for the progress estimate
                manifest = await trio.to_thread.run_sync(read_manifest, objects)
                total = sum(group["records"] for group in manifest["groups"].values())
        with Meter("backup", unit="records", total=total, as_json=as_json) as meter:
            summary = await Backup(
                process, objects, meter, Pace(lambda: rate, lambda: False)
            ).make()
        await process.view.settle()
        tasks.cancel_scope.cancel()
    return summary
