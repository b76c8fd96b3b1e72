"""`cfs admin preflight`: check a cluster against `cfs.fs.readiness.checklist`."""

from __future__ import annotations

import json
import time
from collections import Counter
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, cast

import typer

from cfs.cli.backup_store import CaFile, Credentials, Endpoint, Region, open_store
from cfs.cli.calls import call_admin, run_once
from cfs.cli.commands import status
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.output.report import Json
from cfs.cli.repository import Keys
from cfs.cli.saved_key import SavedKey, read_saved_key
from cfs.core.api import admin
from cfs.core.errors import Refused
from cfs.core.kv import Reader
from cfs.fs.backup import manifest, reconcile, store
from cfs.fs.backup.directory import LocalObjects
from cfs.fs.display.escaping import one_line
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.discovery import mount_of
from cfs.fs.node.process import configuration_of
from cfs.fs.node.quantity import parse_age, parse_duration
from cfs.fs.readiness.drill import open_admin
from cfs.fs.recovery.directory import Directory as BackupDirectory
from cfs.fs.recovery.port import Objects
from cfs.fs.recovery.writer import export_root_state

if TYPE_CHECKING:
    from cfs.fs.readiness.checklist import Verdict


def preflight(
    directory: Directory = ADMIN,
    backup: Annotated[
        str,
        typer.Option(help="Destination of the backups: a directory or s3://BUCKET/PREFIX."),
    ] = "",
    key_files: SavedKey = None,
    max_backup_age: Annotated[str, typer.Option(help="Oldest acceptable backup.")] = "26h",
    max_lag: Annotated[str, typer.Option(help="Largest acceptable replication lag.")] = "5m",
    skip: Annotated[list[str] | None, typer.Option(help="Omit a check. Repeatable.")] = None,
    strict: Annotated[bool, typer.Option("--strict", help="Fail on warnings too.")] = False,  # noqa: FBT002
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    ca: CaFile = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Check whether the cluster is ready for production.

    The checks are health, quorum, domains, clocks, certificates, keys, backup, space, replication
    and versions. Each one that does not pass says what to fix. Nothing is changed. The exit code is
    1 if a check fails.
    """
    from cfs.fs.readiness.checklist import CHECKS, Facts, Result, evaluate  # noqa: PLC0415 - slow

    for name in set(skip or ()) - set(CHECKS):
        raise ConfigurationError(f"there is no check '{name}'; choose from {', '.join(CHECKS)}")
    if (endpoint or region or credentials or ca) and not backup.startswith("s3://"):
        raise ConfigurationError("the --s3 options need a bucket: add --backup s3://BUCKET/PREFIX")
    for file in key_files or ():
        _require_copy(file)
    section = configuration_of(directory).s3
    saved_key = read_saved_key(key_files)
    objects = open_store(backup, endpoint, region, credentials, section, ca) if backup else None
    facts = Facts(
        full_backup=lambda: run_once(_full_backup, objects, saved_key, directory),
        backup_age_max_s=parse_age(max_backup_age),
        lag_max_s=parse_duration(max_lag),
        saved_key=saved_key,
        backups=objects,
        status=status.fetch(directory),
        site=call_admin(directory, admin.SiteStatus()),
        state=run_once(_root_state, directory),
        now_ms=time.time_ns() // 1_000_000,
    )
    verdicts = evaluate(facts, skip or ())
    counts = Counter(verdict.result for verdict in verdicts.values())
    ready = not counts[Result.FAIL] and not (strict and counts[Result.WARN])
    cluster = facts.status.map.name
    if as_json:
        checks = [{"name": name, **asdict(verdict)} for name, verdict in verdicts.items()]
        typer.echo(json.dumps({"cluster": cluster, "ready": ready, "checks": checks}, indent=2))
    else:
        _show(verdicts)
    summary = ", ".join(f"{counts[result]} {result}" for result in Result if counts[result])
    if not ready:
        raise Refused(f"{cluster} is not ready for production ({summary}): apply the listed fixes")
    if not as_json:
        typer.echo(f"{one_line(cluster)} is ready for production ({summary})")


def _show(verdicts: dict[str, Verdict]) -> None:
    for name, verdict in verdicts.items():
        typer.echo(f"{verdict.result.upper():5} {name:13} {one_line(verdict.detail)}")
        for line in verdict.fix.splitlines():
            typer.echo(f"{'':19} fix: {one_line(line)}")


def _require_copy(file: Path) -> None:
    """Raise Refused if a key file would be lost together with the metadata nodes."""
    path = file.resolve()
    if NodeDirectory(path.parent).exists() or mount_of(path) is not None:
        raise Refused(
            f"{file} is in a node's directory or on CFS: give the copy that is kept off the cluster"
        )


async def _root_state(directory: Path) -> Reader:
    async with open_admin(directory) as process:
        return await export_root_state(process)


async def _full_backup(
    objects: Objects | None, saved_key: bytes | None, directory: Path
) -> manifest.Header | None:
    """Open the destination's newest full backup, if any, and check that its objects exist."""
    if objects is None:
        return None
    local = isinstance(objects, BackupDirectory)
    repository = store.Store(
        LocalObjects(Path(objects.location)) if local else cast("store.Objects", objects)
    )
    if not (numbers := await manifest.numbers(repository)):
        return None
    keyring = await Keys(saved_key, directory).keyring()
    header, body = await manifest.read(repository, numbers[-1], keyring)
    if fault := await reconcile.fault_of(repository, body.root):
        raise store.Damaged(f"backup {header.number} is damaged: {fault}")
    return header
