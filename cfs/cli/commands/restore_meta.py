"""`cfs node restore-meta`: recreate a metadata node from its mirror on the data disks."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.node_files import acting_as_owner
from cfs.cli.output.report import Json, report
from cfs.cli.saved_key import read_saved_key
from cfs.fs.display.escaping import quoted


def restore_meta(
    directory: Annotated[Path, typer.Option("--dir", help="The node's directory to create.")],
    disks: Annotated[list[Path], typer.Option("--disk", help="A data disk; repeat it for each.")],
    master_key: Annotated[
        list[Path], typer.Option(help="The saved master key, or a share of it (repeatable).")
    ],
    lost_disks: Annotated[
        list[Path] | None,
        typer.Option("--lost-disk", help="The former path of a data disk that has failed too."),
    ] = None,
    node: Annotated[
        int | None, typer.Option(help="The node's number, if the disks hold several mirrors.")
    ] = None,
    accept_loss: Annotated[  # noqa: FBT002
        bool, typer.Option("--accept-loss", help="Restore a mirror that may lack changes.")
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Restore a metadata node from the data disks, after the loss of its system disk.

    While the metadata has fewer than three replicas, its node keeps an encrypted mirror of it on
    the data disks of its machine. If the disks prove that a copy is current, nothing that was
    acknowledged is lost; otherwise the command says what may be missing, and needs `--accept-loss`.
    Afterwards, repeat the `cfs setup` or `cfs up` that created the machine.
    """
    from cfs.fs.recovery import mirror_choice, mirror_restore  # noqa: PLC0415 - slow import

    key = read_saved_key(master_key)
    assert key is not None
    with acting_as_owner(directory):
        restored = mirror_restore.restore(
            directory,
            [disk.absolute() for disk in disks],
            key,
            node_id=node,
            lost_disks=[disk.absolute() for disk in lost_disks or ()],
            accept_loss=accept_loss,
        )
    for warning in (*restored.warnings, *restored.doubts):
        typer.echo(f"! {warning}", err=True)
    disk, time = restored.source.path.parents[1], mirror_choice.format_time(restored.source)
    outcome = ""
    if restored.doubts and restored.has_peers:
        outcome = "\nthe other metadata nodes supply any later changes"
    elif restored.doubts:
        outcome = "\nany later changes are lost; all deletions wait until you run cfs admin release"
    report(
        "restored",
        f"{restored.name} is restored from {quoted(disk)}, up to its last write at {time}{outcome}"
        "\nnext: repeat the cfs setup or cfs up that created this machine",
        as_json=as_json,
        name=restored.name,
        disk=disk,
        time_s=restored.source.last.time_s,
        current=not restored.doubts,
        doubts=restored.doubts,
    )
