"""`cfs backup`: full backups of the file system; see `cfs.fs.backup`.

The commands do the copying themselves, so a directory is one on this machine. Only scheduled
backups run inside the cluster.
"""

from __future__ import annotations

import json
import os
import posixpath
import stat
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from cfs.cli.backup_store import CaFile, Credentials, Endpoint, Region
from cfs.cli.calls import call_admin, run_once
from cfs.cli.commands.jobs import MaxRate
from cfs.cli.commands.snapshot import parse_keep
from cfs.cli.location import ADMIN, Administrator, OptionalAdministrator
from cfs.cli.mounted import path_inside
from cfs.cli.output.backups import describe, print_table
from cfs.cli.output.report import Events, Json, report
from cfs.cli.repository import Keys, Repository, location_of, open_repository
from cfs.cli.saved_key import read_saved_key
from cfs.core.api import admin
from cfs.core.api.annex import ANNEX
from cfs.core.api.backup import ReportBackup
from cfs.core.errors import Corrupt, Malformed, NotFound, Refused
from cfs.fs.backup import manifest, retention
from cfs.fs.backup.contents import Contents, Restored
from cfs.fs.backup.prune import Pruned
from cfs.fs.backup.prune import prune as prune_repository
from cfs.fs.backup.store import Damaged, Store, gather
from cfs.fs.backup.verify import Verifier
from cfs.fs.backup.writer import Options, Writer, incompleteness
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

Place = Annotated[str, typer.Argument(help="A directory or s3://BUCKET/PREFIX.")]
Number = Annotated[
    int | None, typer.Option("--backup", min=1, help="Number of a backup. Default: the newest.")
]
MasterKey = Annotated[
    list[Path] | None,
    typer.Option(
        "--master-key",
        help="The saved master key, or a share of it (repeatable). Default: ask the cluster.",
    ),
]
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

    async def run() -> list[manifest.Header]:
        async with open_admin(directory) as process:
            cluster = cluster_of(process)
            if repository.account is None:
                await require_external(process, Path(repository.objects.location))
            with repository.metered("backup", options.rate, as_json=as_json) as store:
                return await Writer(cluster, store, repository.target, options).run()

    for header in run_once(run):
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
        _show_backups(run_once(_headers, store), as_json=as_json)
        return
    keys = Keys(read_saved_key(key_files), directory)
    rows = run_once(_entries, store, keys, number, _cfs_path(inside))
    if as_json:
        typer.echo(json.dumps({"entries": rows}, indent=2))
        return
    print_table(
        ("mode", "uid", "gid", "size", "modified", "name"),
        (
            (
                stat.filemode(r["mode"]),
                r["uid"],
                r["gid"],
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

    async def run() -> dict[int, list[str]]:
        with repository.metered("verify", limit, as_json=as_json) as store:
            chosen, existing = await manifest.select(store, number), await manifest.numbers(store)
            verifier = Verifier(store, await keys.keyring(), read_data=not quick)
            damage = {n: await verifier.damage(n) for n in (existing if every else [chosen])}
        if problems := damage.get(existing[-1]):
            error = f"backup {existing[-1]} is damaged: {problems[0]}"
            await keys.report(ReportBackup(target=repository.target, error=error, damaged=True))
        return damage

    found = run_once(run)
    for checked, problems in found.items():
        lines = [f"backup {checked} is {'DAMAGED' if problems else 'intact'}", *problems]
        text = "\n  ".join(map(one_line, lines))
        report("verified", text, as_json=as_json, number=checked, problems=problems)
    if any(found.values()):
        raise Corrupt(f"{dest} holds damaged backups: take a new one with cfs backup create --full")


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

    The newest backup is always kept. Without --keep or --remove, only unused objects are deleted.
    """
    policy = _policy(keep)
    repository = open_repository(dest, directory, endpoint, region, credentials, ca)
    keys = Keys(read_saved_key(key_files), directory)

    async def run() -> Pruned:
        store, keyring = Store(repository.objects), await keys.keyring()
        done = await prune_repository(store, keyring, policy, remove=remove or (), dry_run=dry_run)
        if not dry_run:
            left = (*done.kept, *done.locked)
            await keys.report(ReportBackup(target=repository.target, retained=left))
        return done

    result = run_once(run)
    message = (
        f"{'would delete' if dry_run else 'deleted'} backups: {_numbers(result.removed)} "
        f"({amount(result.deleted_bytes)}); kept: {_numbers(result.kept)}"
    )
    if result.locked or result.locked_bytes:
        message += (
            f"\nthe destination refuses to delete backups: {_numbers(result.locked)}, and "
            f"{amount(result.locked_bytes)} of unused objects; prune again when their lock expires"
        )
    report("pruned", message, as_json=as_json, dry_run=dry_run, **asdict(result))


@app.command()
def restore(
    dest: Place,
    *,
    inside: Annotated[
        Path | None, typer.Option("--path", help="Restore only this file or tree.", parser=Path)
    ] = None,
    to: Annotated[
        Path | None, typer.Option(help="A new path for it. Default: the original.", parser=Path)
    ] = None,
    number: Number = None,
    key_files: MasterKey = None,
    salvage: Annotated[
        bool, typer.Option("--skip-damaged", help="Continue if file data is missing or corrupt.")
    ] = False,
    rate: MaxRate = "none",
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    ca: CaFile = None,
    as_json: Events = False,
    directory: Administrator = ADMIN,
) -> None:
    """Restore one path, or the whole file system into a new cluster.

    With --path, the cluster stays in use and nothing is overwritten. Without it, the cluster must
    be empty and unmounted. If the command is interrupted, run it again.
    """
    if to is not None and inside is None:
        raise ConfigurationError("--to needs --path; for all files, use --path /")
    paths = (_cfs_path(inside), _cfs_path(to or inside)) if inside else None
    repository = open_repository(dest, directory, endpoint, region, credentials, ca)
    keys, limit = Keys(read_saved_key(key_files), directory), parse_rate(rate)

    async def run() -> tuple[int, Restored]:
        backup = await _open(Store(repository.objects), keys, number)
        total = 0 if paths else backup.header.data_bytes
        with repository.metered("restore", limit, as_json=as_json, total=total) as store:
            contents = Contents(store, backup, salvage=salvage)
            return backup.header.number, await _restore(directory, contents, paths)

    chosen, result = run_once(run)
    path = paths[1] if paths else "/"
    lines = [
        f"restored {path} from backup {chosen}: {result.inodes} inodes, {amount(result.bytes)}"
    ]
    lines += [f"left out: {name}" for name in result.left_out]
    text = "\n".join(map(one_line, lines))
    report("restored", text, as_json=as_json, number=chosen, path=path, **asdict(result))
    if result.lost_extents:
        advice = "try another backup" if paths else "cfs admin scrub --deep names the files"
        raise Corrupt(f"backup {chosen} lacks the data of {result.lost_extents} extents: {advice}")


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
    max_age: MaxAge = "",
    rate: MaxRate = "none",
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    ca: CaFile = None,
    as_json: Json = False,
    directory: Administrator = ADMIN,
) -> None:
    """Let the cluster take and prune backups automatically.

    This replaces the destination's schedule. The cluster stores the credentials, encrypted. A
    directory must be writable at the same path on every metadata node.
    """
    if every.strip().lower() == "none":
        if keep or full_every or rate != "none" or region or credentials or ca:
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
        run_once(_claim, directory, repository)
        message = f"backing up every {format_duration(request.every_s)}, keeping {keep or 'all'}"
    call_admin(directory, request, timeout_s=SCHEDULE_TIMEOUT_S)
    fields = {"location": request.location, "every_s": request.every_s, "keep": request.keep}
    report("scheduled", message, as_json=as_json, **fields)


@app.command()
def status(*, as_json: Json = False, directory: Administrator = ADMIN) -> None:
    """Show each destination's last good backup, schedule and last error."""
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


async def _open(store: Store, keys: Keys, number: int | None) -> manifest.Manifest:
    return await manifest.read(store, await manifest.select(store, number), await keys.keyring())


async def _restore(directory: Path, contents: Contents, paths: tuple[str, str] | None) -> Restored:
    # These import the file system client, which is slow and which other commands do not need.
    if paths is None:
        from cfs.fs.recovery.full_restore import FullRestore  # noqa: PLC0415

        async with open_admin(directory) as process:
            return await FullRestore(process, contents).run()
    from cfs.fs.recovery.path_restore import restore_path  # noqa: PLC0415

    return await restore_path(directory, contents, *paths)


async def _claim(directory: Path, repository: Repository) -> None:
    async with open_admin(directory) as process:
        cluster_id = cluster_of(process).map().cluster_id
        if repository.account is None:
            await require_external(process, Path(repository.objects.location))
        await Store(repository.objects).claim(cluster_id)


async def _headers(store: Store) -> dict[int, manifest.Header | None]:
    async def read(number: int) -> tuple[int, manifest.Header | None]:
        try:
            return number, await manifest.read_header(store, number)
        except Damaged:
            return number, None

    return dict(await gather(read, await manifest.numbers(store)))


def _show_backups(headers: dict[int, manifest.Header | None], *, as_json: bool) -> None:
    intact = [header for header in headers.values() if header is not None]
    damaged = [number for number, header in headers.items() if header is None]
    if as_json:
        typer.echo(
            json.dumps({"backups": msgspec.to_builtins(intact), "damaged": damaged}, indent=2)
        )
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
    if damaged:
        typer.echo(f"damaged manifests: {_numbers(damaged)}")


async def _entries(store: Store, keys: Keys, number: int | None, path: str) -> list[dict[str, Any]]:
    contents = Contents(store, await _open(store, keys, number))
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


def _cfs_path(path: Path) -> str:
    return posixpath.normpath("/" + path_inside(path).lstrip("/"))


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
