"""Tables and sentences about full backups."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.output.screen import Console
from cfs.core.api.admin import BackupDestination
from cfs.fs.display.escaping import one_line
from cfs.net.clocks import format_duration, format_time

WIDTH = 140


def print_table(columns: Sequence[str], rows: Iterable[Iterable[object]]) -> None:
    """Print a table whose cells may contain any text."""
    table = Table(*columns, header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in table.columns:
        column.overflow = "fold"
    for row in rows:
        table.add_row(*map(one_line, row))
    Console(wide=WIDTH).print(table)


def describe(destination: BackupDestination) -> list[str]:
    """Return the lines that `cfs backup status` prints for a destination."""
    last = "none"
    if destination.number:
        last = f"{destination.number}, taken {format_time(destination.taken_ms)}"
    limit = format_duration(destination.max_age_s)
    label = (
        "last backup, now DAMAGED"
        if str(destination.number) in destination.damaged
        else "last good backup"
    )
    details = [f"{label}: {last} ({'TOO OLD; ' * destination.stale}limit {limit})"]
    if destination.every_s:
        keep = ",".join(f"{period}={count}" for period, count in destination.keep.items())
        details.append(f"every {format_duration(destination.every_s)}, keeping {keep or 'all'}")
    if destination.verify_every_s or destination.verified_ms:
        verified = format_time(destination.verified_ms) if destination.verified_ms else "never"
        interval = f" (every {format_duration(destination.verify_every_s)})"
        details.append(f"last verified: {verified}{interval * bool(destination.verify_every_s)}")
    details += [f"DAMAGED: backup {n}: {fault}" for n, fault in destination.damaged.items()]
    if destination.running:
        details.append("a backup is running")
    if destination.error:
        details.append(f"FAILED: {destination.error}")
    title = destination.location + (f" at {destination.endpoint}" if destination.endpoint else "")
    return [one_line(title), *(f"  {one_line(line)}" for line in details + old_keys(destination))]


def old_keys(destination: BackupDestination) -> list[str]:
    """Name the backups that only a former master key can restore once the cluster is lost."""
    return [
        (f"backup {first} needs" if first == last else f"backups {first} to {last} need")
        + f" the old master key {key}"
        for key, (first, last) in destination.needs_old_key.items()
    ]
