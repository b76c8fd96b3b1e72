"""`cfs backup restore` and `cfs backup extract`: read the files of a full backup.

Both hold the backup while they read it. An interrupted restore keeps its hold and its work, until
it is repeated or aborted.
"""

from __future__ import annotations

import os
from dataclasses import asdict
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Annotated

import trio
import typer

from cfs.cli.backup_options import MasterKey, Number, Place, backup_path
from cfs.cli.backup_store import CaFile, Credentials, Endpoint, Region
from cfs.cli.calls import actor, run_once
from cfs.cli.commands.jobs import MaxRate
from cfs.cli.commands.review import report_review, waiting_review
from cfs.cli.location import ADMIN, Administrator, OptionalAdministrator
from cfs.cli.output.report import Events, report
from cfs.cli.repository import Keys, open_backup, open_repository
from cfs.cli.saved_key import read_saved_key
from cfs.core.errors import CfsError, Corrupt, Refused, Unavailable
from cfs.fs.backup import marks
from cfs.fs.backup.contents import Contents, Restored
from cfs.fs.backup.extract import Extracted
from cfs.fs.backup.extract import extract as extract_files
from cfs.fs.backup.store import Store
from cfs.fs.display.escaping import one_line
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.quantity import parse_rate
from cfs.fs.readiness.drill import open_admin
from cfs.fs.recovery.connection import cluster_of
from cfs.fs.recovery.protection import SavedProtection
from cfs.fs.recovery.volume_restore import VolumeRestore, volume_at
from cfs.fs.root.runtime.jobs.progress import amount

RELEASE_S = 30.0
"""How long a command that is ending tries to release its hold."""

Inside = Annotated[
    Path | None, typer.Option("--path", help="Restore only this file or tree.", parser=Path)
]
Salvage = Annotated[
    bool, typer.Option("--skip-damaged", help="Continue if file data is missing or corrupt.")
]


def restore(
    dest: Place,
    *,
    inside: Inside = None,
    to: Annotated[
        Path | None, typer.Option(help="A new path for it. Default: the original.", parser=Path)
    ] = None,
    number: Number = None,
    key_files: MasterKey = None,
    salvage: Salvage = False,
    abort: Annotated[
        bool, typer.Option("--abort", help="Remove the work of this restore, if it is unfinished.")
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
    be empty and unmounted. If the command is interrupted, run it again, or add --abort to it.

    A destination /.volumes/NAME becomes a new volume, with new keys and without tenants.
    """
    if to is not None and inside is None:
        raise ConfigurationError("--to needs --path; for all files, use --path /")
    paths = (backup_path(inside), backup_path(to or inside)) if inside else None
    path = paths[1] if paths else "/"
    repository = open_repository(dest, directory, endpoint, region, credentials, ca)
    identity = NodeDirectory(directory).membership().cluster_id + os.fsencode(path)
    hold = _Hold(Store(repository.objects), "restore", identity)
    if abort:
        removed = run_once(_abort, directory, paths, hold)
        message = "removed the unfinished" if removed else "there is no unfinished"
        text = f"{message} restore of {one_line(path)}"
        report("aborted", text, as_json=as_json, path=path, removed=removed)
        return
    keys, limit = Keys(read_saved_key(key_files), directory), parse_rate(rate)

    async def run() -> tuple[int, Restored]:
        backup = await open_backup(Store(repository.objects), keys, number)
        await hold.take(backup.header.number, f"cfs backup restore to {path}")
        total = 0 if paths else backup.header.data_bytes
        with repository.metered("restore", limit, as_json=as_json, total=total) as store:
            contents = Contents(store, backup, salvage=salvage)
            restored = await _restore(directory, contents, paths, hold)
        await hold.release()
        return backup.header.number, restored

    chosen, result = run_once(run)
    if paths is None and (pending := waiting_review(directory)) is not None:
        report_review(pending, as_json=as_json)
    _report("restored", path, chosen, result, as_json=as_json)
    if result.lost_extents:
        advice = "try another backup" if paths else "cfs admin scrub --deep names the files"
        raise Corrupt(f"backup {chosen} lacks the data of {result.lost_extents} extents: {advice}")


def extract(
    dest: Place,
    target: Annotated[
        Path, typer.Argument(metavar="DIR", help="A new or empty local directory.", parser=Path)
    ],
    *,
    inside: Annotated[
        Path | None, typer.Option("--path", help="Extract only this file or tree.", parser=Path)
    ] = None,
    number: Number = None,
    key_files: MasterKey = None,
    salvage: Annotated[
        bool, typer.Option("--skip-damaged", help="Continue past missing or corrupt objects.")
    ] = False,
    rate: MaxRate = "none",
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    ca: CaFile = None,
    as_json: Events = False,
    directory: OptionalAdministrator = None,
) -> None:
    """Copy the files of a backup into a local directory, without a cluster.

    With --master-key this needs nothing but the destination. Holes, links, ACLs, extended
    attributes and times are kept, and so are owners and devices if you are root. DIR becomes a copy
    of the chosen directory, or receives the chosen file.
    """
    source = backup_path(inside) if inside else "/"
    repository = open_repository(dest, directory, endpoint, region, credentials, ca)
    keys, limit = Keys(read_saved_key(key_files), directory), parse_rate(rate)
    identity = os.fsencode(f"{actor().address}:{target.absolute()}")
    hold = _Hold(Store(repository.objects), "extract", identity)

    async def run() -> tuple[int, Extracted]:
        backup = await open_backup(Store(repository.objects), keys, number)
        total = 0 if inside else backup.header.data_bytes
        try:
            await hold.take(backup.header.number, f"cfs backup extract to {target}")
            with repository.metered("extract", limit, as_json=as_json, total=total) as store:
                contents = Contents(store, backup, salvage=salvage)
                return backup.header.number, await extract_files(contents, source, target)
        finally:
            await hold.release()

    chosen, result = run_once(run)
    _report("extracted", source, chosen, result, as_json=as_json)
    if result.not_set and not as_json:
        counts = ", ".join(f"{count} {kind}" for kind, count in sorted(result.not_set.items()))
        typer.echo(f"not set: {counts}; that needs root, or another file system")
    if result.left_out:
        raise Corrupt(
            f"{target} lacks the entries of backup {chosen} that are listed as left out; "
            "extract those from another backup"
        )


class _Hold:
    """A command's hold on the backup that it reads. Its name is the same when it is repeated."""

    def __init__(self, store: Store, kind: str, identity: bytes) -> None:
        self._store = store
        self._name = f"{kind}-{blake2b(identity, digest_size=8).hexdigest()}"
        self._earlier: set[int] = set()

    async def take(self, number: int, reason: str) -> None:
        """Hold a backup, or warn that the destination is read-only. Raises NotFound."""
        self._earlier = await self._held()
        try:
            await marks.hold(self._store, number, self._name, f"{reason}, on {actor().address}")
        except (Refused, Unavailable) as error:
            message = f"backup {number} cannot be held ({error}), so do not prune it meanwhile"
            typer.echo(one_line(message), err=True)

    async def release(self, *, keep_earlier: bool = False) -> None:
        """Release the hold, and those of earlier runs. A failure is only printed."""
        with trio.move_on_after(RELEASE_S, shield=True):
            try:
                for number in await self._held() - (self._earlier if keep_earlier else set()):
                    await marks.release(self._store, number, self._name)
            except CfsError as error:
                typer.echo(one_line(f"the backup may still be held: {error}"), err=True)

    async def _held(self) -> set[int]:
        holds = (await marks.read_listing(self._store)).holds
        return {number for number, names in holds.items() if self._name in names}


async def _restore(
    directory: Path, contents: Contents, paths: tuple[str, str] | None, hold: _Hold
) -> Restored:
    # These import the file system client, which is slow and which other commands do not need.
    from cfs.fs.recovery.full_restore import FullRestore, abort_restore  # noqa: PLC0415
    from cfs.fs.recovery.path_restore import restore_into, restore_path  # noqa: PLC0415

    whole = None
    try:
        async with open_admin(directory) as process:
            if paths is None:
                whole = FullRestore(process, contents)
                return await whole.run()
            await abort_restore(process, only_failed=True)
            cluster, saved = cluster_of(process), SavedProtection(contents)
            if name := volume_at(paths[1]):
                fill = partial(restore_into, directory, contents, saved, paths[0])
                restored = await VolumeRestore(cluster, name).run(contents, paths[0], fill)
            else:
                restored = await restore_path(directory, contents, saved, *paths)
            restored.not_restored = await saved.apply(cluster)
            return restored
    except CfsError:
        if whole is None or not whole.has_begun:  # nothing is left to resume
            await hold.release(keep_earlier=True)
        raise


async def _abort(directory: Path, paths: tuple[str, str] | None, hold: _Hold) -> bool:
    from cfs.fs.recovery.full_restore import abort_restore  # noqa: PLC0415 - slow
    from cfs.fs.recovery.path_restore import abort_path  # noqa: PLC0415

    if paths is None:
        async with open_admin(directory) as process:
            removed = await abort_restore(process)
    elif name := volume_at(paths[1]):
        async with open_admin(directory) as process:
            removed = await VolumeRestore(cluster_of(process), name).abort()
    else:
        removed = await abort_path(directory, paths[1])
    await hold.release()
    return removed


def _report(event: str, path: str, number: int, result: Restored, *, as_json: bool) -> None:
    lines = [f"{event} {path} from backup {number}: {result.inodes} inodes, {amount(result.bytes)}"]
    lines += [f"left out: {name}" for name in result.left_out]
    lines += [f"not restored: {what}" for what in result.not_restored]
    text = "\n".join(map(one_line, lines))
    report(event, text, as_json=as_json, number=number, path=path, **asdict(result))
