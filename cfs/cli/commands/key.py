"""`cfs key`: split, combine and confirm the master key, and rotate encryption keys."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Detach, Directory, MaxRate, resume_or_start
from cfs.cli.commands.status import fetch
from cfs.cli.key_shares import combine_key, fingerprint, split_key
from cfs.cli.node_files import acting_as_owner
from cfs.cli.output.backups import old_keys
from cfs.cli.output.report import Events, Json, report
from cfs.cli.propagation import wait_for_clients
from cfs.cli.saved_key import read_saved_key
from cfs.cli.waiting import poll_while
from cfs.core.api import admin
from cfs.core.errors import Refused
from cfs.core.levels import KEY_ESCROW
from cfs.fs.disk.whole import RealStateFile, make_directory, write_whole
from cfs.fs.display.escaping import one_line, quoted
from cfs.fs.membership.directory import SAVED_KEY, NodeDirectory
from cfs.fs.node import processes
from cfs.fs.node.saved_text import read_secret

MASTER_KEY_JOB = "master-key"
RESEAL_JOB = "reseal"
RELEASE_S = 30.0
"""How long `confirm` waits for a running node to remove the key from its escrow."""

app = typer.Typer(help="Split, combine and rotate encryption keys.", no_args_is_help=True)


@app.command()
def split(
    directory: Annotated[Path, typer.Option("--dir", help="A metadata node's directory.")],
    keepers: Annotated[int, typer.Option(help="Number of shares to create.")] = 5,
    threshold: Annotated[int, typer.Option(help="Number of shares needed to recover the key.")] = 3,
    out: Annotated[
        Path | None, typer.Option(help="Write one file per share into this directory.")
    ] = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Split the master key into shares for safekeeping.

    Use this to back up the key without trusting any single person with it. Fewer shares than the
    threshold reveal nothing.
    """
    key = NodeDirectory(directory).settled_master_key()
    shares = split_key(key, keepers, threshold)
    if out is None:
        report("split", "\n".join(shares), as_json=as_json, shares=shares, threshold=threshold)
        return
    make_directory(out)
    files = [out / f"share-{number + 1}-of-{keepers}" for number in range(keepers)]
    for file in filter(Path.exists, files):
        if file.read_bytes().split()[3:4] != [fingerprint(key).encode()]:
            raise Refused(
                f"{file} exists and is not a share of this key, so older backups may need it: "
                "choose another directory with --out"
            )
    for file, share in zip(files, shares, strict=True):
        write_whole(file, f"{share}\n".encode(), mode=0o600)
    message = (
        f"{keepers} shares in {out}: give each to a different person, and store them separately"
    )
    report("split", message, as_json=as_json, files=files, threshold=threshold)


@app.command()
def combine(
    shares: Annotated[list[Path], typer.Argument(help="Files that contain one share each.")],
    out: Annotated[Path, typer.Option(help="Where to write the master key.")],
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Recover the master key from its shares."""
    if out.exists():
        raise Refused(f"{out} exists already; choose another file with --out")
    key = combine_key([read_secret(path.read_bytes()) for path in shares])
    write_whole(out, key, mode=0o600)
    message = f"the master key is in {out}: a metadata node keeps it as master.key"
    report("combined", message, as_json=as_json, file=out)


@app.command()
def rotate(
    directory: Directory = ADMIN,
    as_json: Events = False,  # noqa: FBT002
    reseal: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--reseal", help="Also re-encrypt existing data and retire the old keys."),
    ] = False,
    max_rate: MaxRate = "",
    detach: Detach = False,  # noqa: FBT002
    volume: Annotated[str, typer.Option(help="Only this volume. Default: all volumes.")] = "",
) -> None:
    """Rotate the keys that encrypt file data, in all volumes or in one.

    New writes use the new key. With --reseal, existing data is re-encrypted too, including
    snapshots and the trash. If that is interrupted, run the command again.

    If you take metadata backups, take one after --reseal: until then no space is freed, and the
    old ciphertext stays. In a cluster whose upgrade is unfinished, the earlier metadata backups
    may become unusable at once.
    """
    if not reseal:
        if max_rate:
            raise Refused("--max-rate limits re-encryption; add --reseal, or omit --max-rate")
        rotated = call_admin(directory, admin.KeyRotate(volume=volume))
        if not detach:
            wait_for_clients()
        message = (
            f"new chunks are encrypted with {describe_rotation(rotated, volume)}; existing chunks "
            "keep their key unless you use --reseal"
        )
        report("rotated", message, as_json=as_json, **admin.plain(rotated))
        return
    spec = {"volume": volume} if volume else {}
    done = resume_or_start(
        directory, RESEAL_JOB, spec=spec, rate=max_rate, as_json=as_json, detach=detach
    )
    if done is not None and not as_json:
        typer.echo("back up the metadata now: earlier backups need the data under the old keys")


def describe_rotation(rotated: admin.Rotated, volume: str) -> str:
    """Name the keys that a rotation of one volume, or of all, has created."""
    if volume:
        return f"key {rotated.version} of the volume {volume}"
    others = f" (and new keys of the other volumes: {rotated.volumes})" if rotated.volumes else ""
    return f"volume key {rotated.version}{others}"


@app.command("replace-master")
def replace_master(directory: Directory = ADMIN, as_json: Events = False) -> None:  # noqa: FBT002
    """Rotate the master key without downtime.

    Use this if the key or a metadata node may have been compromised. If it is interrupted, run it
    again.
    """
    if resume_or_start(directory, MASTER_KEY_JOB, as_json=as_json) is None or as_json:
        return
    typer.echo(
        "every running metadata node now has only the new master key. Save it with cfs "
        "key split or cfs admin backup --with-key\nold shares and copies only decrypt "
        "old backups: destroy them together with those backups"
    )
    status = fetch(directory)
    beats = (node.heartbeat for node in status.nodes if node.heartbeat)
    if status.map.level >= KEY_ESCROW and any(b.counters.get("mirror_copies") for b in beats):
        typer.echo(
            "the old key also opens the metadata mirror, until you show the saved new one to cfs "
            "key confirm"
        )
    with suppress(Refused):  # a root leader of an older release has no full backups
        for destination in call_admin(directory, admin.BackupStatus()).destinations:
            for line in old_keys(destination):
                typer.echo(one_line(f"{destination.location}: {line}"))


@app.command()
def confirm(
    directory: Annotated[Path, typer.Option("--dir", help="A metadata node's directory.")],
    master_key: Annotated[
        list[Path], typer.Option(help="The saved master key, or a share of it (repeatable).")
    ],
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Confirm that the master key has been saved, so that earlier keys no longer open the mirror.

    With fewer than three metadata nodes, the key from before `cfs key replace-master` still
    restores the metadata mirror, in case the system disk fails before the new key is saved. Run
    this on each metadata node, with the copy that you keep off the machine.
    """
    from cfs.fs.meta.mirror import history  # noqa: PLC0415 - slow import

    saved, own = read_saved_key(master_key), directory / "master.key"
    with acting_as_owner(directory):
        key = NodeDirectory(directory).settled_master_key()
    if saved != key:
        raise Refused(f"this is not the key in {quoted(own)}: save that file again")
    if any(map(own.samefile, master_key)):
        raise Refused(f"{quoted(own)} is the node's own file: name a copy that is kept elsewhere")
    with acting_as_owner(directory):
        write_whole(directory / SAVED_KEY, history.digest_of(key).encode(), mode=0o600)
        runs = RealStateFile(directory / history.FILE_NAME)
        wait_s = RELEASE_S if processes.running(directory) else 0
        is_pending = bool(poll_while(lambda: history.read(runs).escrow, bool, wait_s))
    effect = "earlier keys no longer open its mirror"
    if is_pending:
        effect = "earlier keys open its mirror until the node runs and has seen this"
    report("confirmed", f"this is the node's master key; {effect}", as_json=as_json)
