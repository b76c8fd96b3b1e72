"""`cfs backup`: full backups of the file system; see `cfs.fs.backup`.

The commands do the copying themselves, so a directory is one on this machine. Only scheduled
backups run inside the cluster.
"""

from __future__ import annotations

import json
import os
import posixpath
import stat
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from cfs.cli.backup_options import MasterKey, Number, Place, backup_path
from cfs.cli.backup_store import CaFile, Credentials, Endpoint, Region
from cfs.cli.calls import actor, call_admin, run_once
from cfs.cli.commands import backup_restore
from cfs.cli.commands.jobs import MaxRate
from cfs.cli.commands.snapshot import parse_keep
from cfs.cli.location import ADMIN, Administrator, OptionalAdministrator
from cfs.cli.output.backups import describe, print_table
from cfs.cli.output.report import Events, Json, report
from cfs.cli.repository import Keys, Repository, location_of, open_backup, open_repository
from cfs.cli.saved_key import read_saved_key
from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.annex import ANNEX
from cfs.core.api.backup import VERIFY_EVERY_S, GetBackupKeys
from cfs.core.api.methods import ROOT_BACKUP_KEYS
from cfs.core.errors import Corrupt, Malformed, NotFound, Refused
from cfs.fs.backup import manifest, marks, retention
from cfs.fs.backup.contents import Contents
from cfs.fs.backup.prune import Doubt, Pruned
from cfs.fs.backup.prune import prune as prune_repository
from cfs.fs.backup.reconcile import report_of, require_repository
from cfs.fs.backup.store import Damaged, Store, gather
from cfs.fs.backup.verify import Verifier
from cfs.fs.backup.writer import Options, Writer, incompleteness
from cfs.fs.display.accounts import group_name, user_name
from cfs.fs.display.escaping import one_line
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.quantity import parse_duration, parse_rate
from cfs.fs.readiness.drill import open_admin
from cfs.fs.recovery.connection import cluster_of
from cfs.fs.recovery.writer import require_external
from cfs.fs.root.runtime.jobs.progress import amount
from cfs.net.clocks import format_duration, format_time

app = typer.Typer(
    help="Back up all files to S3 or a directory, and restore them.", no_args_is_help=True
)

SCHEDULE_TIMEOUT_S = 60.0
DURATION_S_MAX = 3650 * 86_400

Keep = Annotated[
    str, typer.Option(help="Retention: daily=7,monthly=12 (also last, hourly, weekly, yearly).")
]
MaxAge = Annotated[
    str, typer.Option(help="Report a problem when the last good backup is older than this.")
]


@app.command()
def create(
    dest: Place,
    *,
    full: Annotated[
        bool, typer.Option("--full", help="Write everything again, reusing no earlier backup.")
    ] = False,
    max_age: MaxAge = "",
    rate: MaxRate = "none",
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    ca: CaFile = None,
    as_json: Events = False,
    directory: Administrator = ADMIN,
) -> None:
    """Back up all files, online and incrementally.

    A backup is one point in time, and is encrypted. Restoring it needs only the destination and the
    master key. If the command is interrupted, run it again.
    """
    options = Options(full=full, max_age_s=_duration(max_age), rate=parse_rate(rate))
    repository = open_repository(dest, directory, endpoint, region, credentials, ca)

    async def run() -> tuple[list[manifest.Header], dict[int, str]]:
        async with open_admin(directory) as process:
            cluster = cluster_of(process)
            if repository.account is None:
                await require_external(process, Path(repository.objects.location))
            with repository.metered("backup", options.rate, as_json=as_json) as store:
                writer = Writer(cluster, store, repository.target, options)
                return await writer.run(), writer.findings

    headers, findings = run_once(run)
    for number, fault in sorted(findings.items()):
        typer.echo(one_line(f"the earlier backup {number} is damaged: {fault}"), err=True)
    for header in headers:
        message = (
            f"backup {header.number}: {header.inodes} inodes, {amount(header.data_bytes)} of data; "
            f"{header.changed_records} records changed, {amount(header.added_bytes)} written"
        )
        if header.number == 1:
            message += f"\nrestoring it needs the master key {header.master_key}: cfs key split"
        report("created", message, as_json=as_json, **msgspec.structs.asdict(header))
    if problem := incompleteness(header):
        raise Corrupt(problem)


@app.command("list")
def list_backups(
    dest: Place,
    *,
    inside: Annotated[
        Path | None, typer.Option("--path", help="List this directory of a backup.", parser=Path)
    ] = None,
    number: Number = None,
    key_files: MasterKey = None,
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    ca: CaFile = None,
    as_json: Json = False,
    directory: OptionalAdministrator = None,
) -> None:
    """List the backups at a destination, or the files in one.

    Listing the backups needs neither a cluster nor a key.
    """
    if inside is None and (number or key_files):
        raise ConfigurationError(
            "--backup and --master-key apply to a listing of files: add --path"
        )
    store = Store(open_repository(dest, directory, endpoint, region, credentials, ca).objects)
    if inside is None:
        _show_backups(run_once(_headers, store), run_once(_holds, store), as_json=as_json)
        return
    keys = Keys(read_saved_key(key_files), directory)
    rows = run_once(_entries, store, keys, number, backup_path(inside))
    if as_json:
        typer.echo(json.dumps({"entries": rows}, indent=2))
        return
    print_table(
        ("mode", "user", "group", "size", "modified", "name"),
        (
            (
                stat.filemode(r["mode"]),
                user_name(r["uid"]),
                group_name(r["gid"]),
                r["size"],
                format_time(r["mtime_ns"] // 10**6),
                r["name"],
            )
            for r in rows
        ),
    )


@app.command()
def verify(
    dest: Place,
    *,
    number: Number = None,
    every: Annotated[bool, typer.Option("--all", help="Verify every backup.")] = False,
    quick: Annotated[
        bool, typer.Option("--quick", help="Check that the file data exists, without reading it.")
    ] = False,
    key_files: MasterKey = None,
    rate: MaxRate = "none",
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    ca: CaFile = None,
    as_json: Events = False,
    directory: OptionalAdministrator = None,
) -> None:
    """Read a backup and check that it can be restored.

    With --master-key this needs no cluster, and also proves that the saved key is the right one.
    """
    if every and number:
        raise ConfigurationError("choose either --all or --backup")
    repository = open_repository(dest, directory, endpoint, region, credentials, ca)
    keys, limit = Keys(read_saved_key(key_files), directory), parse_rate(rate)

    def choose(existing: list[int]) -> list[int]:
        return existing if every else [number] if number else existing[-1:]

    async def run() -> dict[int, list[str]]:
        keyring, expected = await keys.fetch(repository.target)
        with repository.metered("verify", limit, as_json=as_json) as store:
            verifier = Verifier(store, keyring, read_data=not quick)
            await keys.require_repository(store, repository.target, expected)
            numbers = sorted([checked async for checked in verifier.verify(choose, expected)])
        await keys.report(verifier.report(repository.target, numbers))
        return {checked: verifier.results[checked] for checked in numbers}

    found = run_once(run)
    for checked, problems in found.items():
        lines = [f"backup {checked} is {'DAMAGED' if problems else 'intact'}", *problems]
        text = "\n  ".join(map(one_line, lines))
        report("verified", text, as_json=as_json, number=checked, problems=problems)
    if any(found.values()):
        raise Corrupt(f"{dest} holds damaged backups: take a new one with cfs backup create")


@app.command()
def prune(
    dest: Place,
    *,
    keep: Keep = "",
    remove: Annotated[
        list[int] | None, typer.Option(min=1, help="Delete this backup. Repeatable.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Delete nothing.")] = False,
    key_files: MasterKey = None,
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    ca: CaFile = None,
    as_json: Json = False,
    directory: OptionalAdministrator = None,
) -> None:
    """Delete old backups, and the data that only they use.

    The newest backup and held ones are kept. Without --keep or --remove, only unused objects go.
    Nothing is deleted while a retained backup is damaged or a backup has disappeared: name those
    with --remove.
    """
    policy = _policy(keep)
    repository = open_repository(dest, directory, endpoint, region, credentials, ca)
    keys = Keys(read_saved_key(key_files), directory)

    async def run() -> Pruned:
        store, target = Store(repository.objects), repository.target
        keyring, expected = await keys.fetch(target)
        await keys.require_repository(store, target, expected)
        try:
            done = await prune_repository(
                store, keyring, policy, remove=remove or (), dry_run=dry_run, expected=expected
            )
        except Doubt as doubt:
            await keys.report(report_of(target, doubt.findings))
            raise
        if not dry_run:
            await keys.report(done.report(target, expected))
        return done

    result = run_once(run)
    message = (
        f"{'would delete' if dry_run else 'deleted'} backups: {_numbers(result.removed)} "
        f"({amount(result.deleted_bytes)}); kept: {_numbers(result.kept)}"
    )
    if result.held:
        message += f"\nkept only because they are held: {_numbers(result.held)}"
    if result.locked or result.locked_bytes:
        message += (
            f"\nthe destination refuses to delete backups: {_numbers(result.locked)}, and "
            f"{amount(result.locked_bytes)} of unused objects; prune again when their lock expires"
        )
    report("pruned", message, as_json=as_json, dry_run=dry_run, **asdict(result))


app.command()(backup_restore.restore)
app.command()(backup_restore.extract)


@app.command()
def hold(
    dest: Place,
    *,
    number: Number = None,
    reason: Annotated[str, typer.Option(help="A note that cfs backup list shows.")] = "",
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    ca: CaFile = None,
    as_json: Json = False,
    directory: OptionalAdministrator = None,
) -> None:
    """Keep a backup, whatever the retention, until it is released.

    The hold is stored at the destination, and needs neither a cluster nor a key.
    """
    store = Store(open_repository(dest, directory, endpoint, region, credentials, ca).objects)

    async def run() -> int:
        chosen = await manifest.select(store, number)
        await marks.hold(store, chosen, marks.ADMINISTRATOR, reason or f"held by {actor().user}")
        return chosen

    chosen = run_once(run)
    report("held", f"backup {chosen} is held", as_json=as_json, number=chosen)


@app.command()
def release(
    dest: Place,
    *,
    number: Annotated[int, typer.Option("--backup", min=1, help="Number of the backup.")],
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    ca: CaFile = None,
    as_json: Json = False,
    directory: OptionalAdministrator = None,
) -> None:
    """End every hold on a backup, so that it can be pruned.

    This includes the holds of restores, even if they are still running.
    """
    store = Store(open_repository(dest, directory, endpoint, region, credentials, ca).objects)

    async def run() -> list[str]:
        names = (await marks.read_listing(store)).holds.get(number, [])
        if not names:
            await manifest.select(store, number)
        for name in names:
            await marks.release(store, number, name)
        return names

    names = run_once(run)
    message = f"backup {number} {'is released' if names else 'was not held'}"
    report("released", message, as_json=as_json, number=number, holds=names)


@app.command()
def schedule(
    dest: Place,
    *,
    every: Annotated[
        str, typer.Option(help="Interval, such as 6h; none ends the schedule.")
    ] = "1d",
    keep: Keep = "",
    full_every: Annotated[
        str, typer.Option(help="Write everything again after this long. Default: never.")
    ] = "",
    verify_every: Annotated[
        str, typer.Option(help="Read all backups back this often, or none. Default: 7d.")
    ] = "",
    max_age: MaxAge = "",
    rate: MaxRate = "none",
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    ca: CaFile = None,
    as_json: Json = False,
    directory: Administrator = ADMIN,
) -> None:
    """Let the cluster take, prune and verify backups automatically.

    This replaces the destination's schedule. The cluster stores the credentials, encrypted. A
    directory must be writable at the same path on every metadata node.
    """
    if every.strip().lower() == "none":
        if keep or full_every or verify_every or rate != "none" or region or credentials or ca:
            raise ConfigurationError("--every none removes the schedule: omit its options")
        known = _known(directory, dest, endpoint)
        request = admin.BackupSchedule(
            location=known.location, endpoint=known.endpoint, max_age_s=_duration(max_age)
        )
        message = "schedule removed; existing backups are kept"
    else:
        repository = open_repository(dest, directory, endpoint, region, credentials, ca)
        request = admin.BackupSchedule(
            location=repository.target.location,
            endpoint=repository.target.endpoint,
            every_s=_duration(every or "0s"),
            keep=_policy(keep),
            rate=parse_rate(rate),
            full_every_s=_duration(full_every),
            max_age_s=_duration(max_age),
            verify_every_s=0
            if verify_every.strip().lower() == "none"
            else _duration(verify_every) or VERIFY_EVERY_S,
        )
        if account := repository.account:
            request = msgspec.structs.replace(
                request,
                region=account.region,
                key_id=account.key_id,
                secret=account.secret,
                token=account.token,
                ca_certificate=account.ca_certificate,
            )
        run_once(_claim, directory, repository, bool(verify_every and request.verify_every_s))
        message = f"backing up every {format_duration(request.every_s)}, keeping {keep or 'all'}"
    call_admin(directory, request, timeout_s=SCHEDULE_TIMEOUT_S)
    fields = {"location": request.location, "every_s": request.every_s, "keep": request.keep}
    report("scheduled", message, as_json=as_json, **fields)


@app.command()
def status(*, as_json: Json = False, directory: Administrator = ADMIN) -> None:
    """Show each destination's last good backup, schedule, damage and last error."""
    reply = call_admin(directory, admin.BackupStatus())
    if as_json:
        typer.echo(json.dumps(admin.plain(reply), indent=2))
        return
    lines = [line for destination in reply.destinations for line in describe(destination)]
    if reply.restoring:
        lines.append(f"{one_line(reply.restoring)} is being restored")
    typer.echo("\n".join(lines) or "no backups; take one with cfs backup create")


@app.command()
def forget(
    dest: Place, *, endpoint: Endpoint = "", as_json: Json = False, directory: Administrator = ADMIN
) -> None:
    """Stop using a destination; its backups are kept.

    This removes the destination's schedule, its alerts, and the snapshot that the next backup would
    have been compared with.
    """
    known = _known(directory, dest, endpoint)
    if known.every_s:
        call_admin(
            directory, admin.BackupSchedule(location=known.location, endpoint=known.endpoint)
        )
    call_admin(directory, admin.BackupForget(location=known.location, endpoint=known.endpoint))
    message = f"forgot {one_line(known.location)}; its backups are kept"
    report("forgotten", message, as_json=as_json, location=known.location)


async def _claim(directory: Path, repository: Repository, verifies: bool) -> None:  # noqa: FBT001
    async with open_admin(directory) as process:
        cluster, store = cluster_of(process), Store(repository.objects)
        if verifies:
            levels.require(levels.CHECKED_BACKUPS, cluster.map().level, "--verify-every")
        if repository.account is None:
            await require_external(process, Path(repository.objects.location))
        keys = await cluster.call_root(ROOT_BACKUP_KEYS, GetBackupKeys(target=repository.target))
        await require_repository(store, keys.expected)
        await store.claim(cluster.map().cluster_id)


async def _headers(store: Store) -> dict[int, manifest.Header | None]:
    async def read(number: int) -> tuple[int, manifest.Header | None]:
        try:
            return number, await manifest.read_header(store, number)
        except Damaged:
            return number, None

    return dict(await gather(read, await manifest.numbers(store)))


async def _holds(store: Store) -> list[dict[str, Any]]:
    rows = []
    for number, names in (await marks.read_listing(store)).holds.items():
        for name in names:
            with suppress(Damaged):  # it was released meanwhile
                reason = await marks.reason_of(store, number, name)
                rows.append({"number": number, "name": name, "reason": reason})
    return rows


def _show_backups(
    headers: dict[int, manifest.Header | None], holds: list[dict[str, Any]], *, as_json: bool
) -> None:
    intact = [header for header in headers.values() if header is not None]
    damaged = [number for number, header in headers.items() if header is None]
    if as_json:
        listed = {"backups": msgspec.to_builtins(intact), "damaged": damaged, "holds": holds}
        typer.echo(json.dumps(listed, indent=2))
        return
    if not headers:
        typer.echo("no backups; take one with cfs backup create")
        return
    print_table(
        ("backup", "taken", "cluster", "shards", "inodes", "data", "written", "master key"),
        (
            (
                h.number,
                format_time(h.taken_ms),
                h.cluster,
                h.shards,
                h.inodes,
                amount(h.data_bytes),
                amount(h.added_bytes),
                h.master_key,
            )
            for h in intact
        ),
    )
    for note in filter(None, map(incompleteness, intact)):
        typer.echo(note)
    for row in holds:
        typer.echo(f"backup {row['number']} is held: {one_line(row['reason'])}")
    if damaged:
        typer.echo(f"damaged manifests: {_numbers(damaged)}")


async def _entries(store: Store, keys: Keys, number: int | None, path: str) -> list[dict[str, Any]]:
    contents = Contents(store, await open_backup(store, keys, number))
    ino, inode = await contents.resolve(path)
    found = {os.fsencode(posixpath.basename(path)): inode}
    if stat.S_ISDIR(inode.mode):
        found = {name: child async for page in contents.entries(ino) for name, _, child in page}
    return [
        {
            "name": os.fsdecode(name),
            "mode": i.mode,
            "uid": i.uid,
            "gid": i.gid,
            "size": i.size,
            "mtime_ns": i.mtime_ns,
        }
        for name, i in sorted(found.items())
        if name != ANNEX
    ]


def _known(directory: Path, dest: str, endpoint: str) -> admin.BackupDestination:
    """Find a destination in the cluster's record, without accessing it."""
    matches = [
        known
        for known in call_admin(directory, admin.BackupStatus()).destinations
        if known.location == location_of(dest) and endpoint.rstrip("/") in ("", known.endpoint)
    ]
    matches = [known for known in matches if not known.endpoint] or matches
    if not matches:
        raise NotFound(f"{dest} is not a destination of this cluster; see cfs backup status")
    if len(matches) > 1:
        raise Refused(f"{dest} exists at several services: choose one with --s3-endpoint")
    return matches[0]


def _duration(text: str) -> int:
    """Parse an optional duration into seconds; 0 if it is omitted."""
    seconds = parse_duration(text) if text else 0
    if text and not 0 < seconds <= DURATION_S_MAX:
        raise ConfigurationError(f"'{text}' is out of range; use 1s to 3650d")
    return seconds


def _policy(text: str) -> dict[str, int]:
    policy = parse_keep(text, retention.PERIODS) if text else {}
    if text and not policy:
        raise ConfigurationError("the newest backup is always kept; write --keep last=1")
    try:
        retention.check(policy)
    except Malformed as error:
        raise ConfigurationError(str(error)) from None
    return policy


def _numbers(numbers: list[int]) -> str:
    return ", ".join(map(str, numbers)) or "none"
