"""`cfs admin drill`: rehearse a disaster; see `cfs.fs.readiness`.

The drills are imported on demand, because they load the whole client.
"""

from __future__ import annotations

import contextlib
import signal
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, TypeVar

import trio
import typer

from cfs.cli.backup_store import Credentials, Endpoint, Region, open_store
from cfs.cli.calls import run_once
from cfs.cli.commands import status
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.output.meter import Meter
from cfs.cli.output.report import Events, report
from cfs.cli.saved_key import SavedKey, read_saved_key
from cfs.core.api.cluster import Node
from cfs.core.errors import CfsError, Refused
from cfs.fs.display.escaping import one_line
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.discovery import client_in, mount_of
from cfs.fs.node.process import Process, configuration_of
from cfs.fs.node.quantity import parse_duration
from cfs.fs.readiness.drill import Outcome, open_admin
from cfs.net.tasks import open_tasks

_T = TypeVar("_T")

OBSERVE_S_MAX = 3600
SCRATCH = Path("/var/tmp")  # noqa: S108 - the drill creates a private directory in it

app = typer.Typer(help="Rehearse a disaster, and measure RPO and RTO.", no_args_is_help=True)

Outage = Annotated[str, typer.Option(help="How long the failure lasts: 10s to 5m.")]
MaxRto = Annotated[str, typer.Option(help="Fail if the RTO is longer than this.")]
MaxRpo = Annotated[str, typer.Option(help="Fail if the RPO is longer than this.")]
Yes = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]


@app.command()
def node(
    target: Annotated[
        str,
        typer.Argument(
            help="A failure domain or a node. Default: the first storage node's domain."
        ),
    ] = "",
    directory: Directory = ADMIN,
    outage: Outage = "30s",
    max_rto: MaxRto = "",
    yes: Yes = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Crash a node, machine or rack under load, and verify the data.

    The nodes freeze, then restart automatically, as after a crash. The drill is refused unless the
    cluster is healthy and can survive without them. Clients may stall for some seconds.
    """
    from cfs.fs.readiness.outage_drill import select_nodes  # noqa: PLC0415

    output = _Output("node", as_json, _limits(rto=max_rto))
    _crash(directory, select_nodes(status.fetch(directory), target), outage, output, yes=yes)


@app.command()
def leader(
    directory: Directory = ADMIN,
    outage: Outage = "30s",
    max_rto: MaxRto = "",
    yes: Yes = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Crash the root leader under load, and verify the data.

    The metadata node freezes without handing over its Raft groups, which have to elect new leaders.
    It restarts automatically. The drill needs a healthy cluster that keeps its quorum.
    """
    output = _Output("leader", as_json, _limits(rto=max_rto))
    cluster = status.fetch(directory)
    nodes = [member for member in cluster.map.nodes if member.main_id == cluster.leader]
    _crash(directory, nodes, outage, output, yes=yes)


@app.command()
def restore(
    source: Annotated[str, typer.Argument(help="The backup directory or s3://BUCKET/PREFIX.")],
    directory: Directory = ADMIN,
    key_files: SavedKey = None,
    name: Annotated[str, typer.Option("--backup", help="Backup name. Default: the newest.")] = "",
    scratch: Annotated[
        Path, typer.Option(help="A local directory with space for the metadata.")
    ] = SCRATCH,
    sample: Annotated[int, typer.Option(min=0, help="Extents to read; 0 reads all.")] = 1000,
    max_rpo: MaxRpo = "",
    max_rto: MaxRto = "",
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Restore a backup into a scratch directory, and read file data through it.

    The running cluster is not changed. The RPO is the age of the backup, and the RTO is the time
    that it takes to rebuild a metadata node from it.
    """
    from cfs.fs.readiness import restore_drill  # noqa: PLC0415

    output = _Output("restore", as_json, _limits(rpo=max_rpo, rto=max_rto), unit="extents")
    if not scratch.is_dir() or mount_of(scratch.resolve()) is not None:
        raise ConfigurationError(f"{scratch} is not a local directory: choose one with --scratch")
    options = restore_drill.Options(
        backups=open_store(source, endpoint, region, credentials, configuration_of(directory).s3),
        name=name,
        master_key=read_saved_key(key_files),
        scratch=scratch,
        sample=sample,
        show_progress=lambda total: Meter("restore", unit="records", total=total, as_json=as_json),
    )
    output.finish(_run(directory, lambda admin: restore_drill.run(admin, options, output.step)))


@app.command()
def site(
    peer: Annotated[Path, typer.Option(help="Directory of a client of the secondary site.")],
    directory: Directory = ADMIN,
    observe: Annotated[str, typer.Option(help="How long to measure the replication lag.")] = "30s",
    max_rpo: MaxRpo = "",
    max_rto: MaxRto = "",
    yes: Yes = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Fail over to the secondary site and back, and verify the data at both.

    Run this at the primary, in a maintenance window. No data is lost, but writes at this site fail
    with EROFS between the two failovers.
    """
    from cfs.fs.readiness import site_drill  # noqa: PLC0415

    output = _Output("site", as_json, _limits(rpo=max_rpo, rto=max_rto))
    observe_s, peer = parse_duration(observe), client_in(peer)
    if not 1 <= observe_s <= OBSERVE_S_MAX:
        raise ConfigurationError(f"--observe cannot be {observe}: use 1s to 1h")
    sites = _run(directory, lambda admin: site_drill.check_safety(admin, peer))
    _confirm(f"makes {sites.name} read-only while {sites.peer} is the primary", yes=yes)
    output.finish(
        _run(directory, lambda admin: site_drill.run(admin, peer, observe_s, output.step))
    )


@dataclass(frozen=True, slots=True)
class _Output:
    """Prints the steps and the result of a drill."""

    drill: str
    as_json: bool
    limits: dict[str, int]
    """The largest acceptable `RPO` and `RTO` in seconds, if the operator gave any."""
    unit: str = "files"

    def step(self, message: str) -> None:
        with contextlib.suppress(OSError):  # a closed terminal must not prevent the cleanup
            report("step", one_line(message), as_json=self.as_json, message=message)

    def finish(self, outcome: Outcome) -> None:
        """Print the result. Raises Refused if the drill failed."""
        measured = {"RPO": outcome.rpo_s, "RTO": outcome.rto_s}
        failures = list(outcome.failures) + [
            f"the {name} of {measured[name]:.1f} s exceeds {limit} s"
            for name, limit in self.limits.items()
            if measured[name] > limit
        ]
        rows = {name: f"{seconds:.1f} s" for name, seconds in measured.items()}
        rows["verified"] = f"{outcome.verified} {self.unit}"
        for name, value in outcome.details.items():
            label = name.removesuffix("_s").replace("_", " ")
            rows[label] = f"{value:.1f} s" if name.endswith("_s") else str(value)
        lines = [f"{self.drill} drill {'FAILED' if failures else 'passed'}"]
        lines += [f"  {label:22} {value}" for label, value in rows.items()]
        report(
            "result",
            "\n".join(lines),
            as_json=self.as_json,
            drill=self.drill,
            target=outcome.target,
            passed=not failures,
            rpo_s=outcome.rpo_s,
            rto_s=outcome.rto_s,
            verified=outcome.verified,
            **outcome.details,
            failures=failures,
        )
        if failures:
            raise Refused(f"{'; '.join(failures)}: see cfs status and cfs admin events")


def _limits(**durations: str) -> dict[str, int]:
    return {name.upper(): parse_duration(text) for name, text in durations.items() if text}


def _crash(directory: Path, nodes: list[Node], outage: str, output: _Output, *, yes: bool) -> None:
    from cfs.fs.readiness import outage_drill  # noqa: PLC0415

    outage_s = parse_duration(outage)
    _run(directory, lambda admin: outage_drill.check_safety(admin, nodes, outage_s))
    _confirm(f"crashes {outage_drill.names_of(nodes)} for {outage_s} s", yes=yes)
    output.finish(
        _run(directory, lambda admin: outage_drill.run(admin, nodes, outage_s, output.step))
    )


def _confirm(effect: str, *, yes: bool) -> None:
    question = f"This drill {one_line(effect)}. Continue?"
    if not (yes or (sys.stdin.isatty() and typer.confirm(question, err=True))):
        raise Refused(f"this drill {effect}, and was not started: confirm it with --yes")


def _run(directory: Path, action: Callable[[Process], Awaitable[_T]]) -> _T:
    """Run `action` as the administrator. A signal cancels it, so that it can clean up."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    handled = [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]

    async def main() -> _T:
        async with open_admin(directory) as process:
            with trio.open_signal_receiver(*handled) as signals:

                async def interrupt() -> None:
                    await anext(signals)
                    tasks.cancel_scope.cancel()

                async with open_tasks() as tasks:
                    tasks.start_soon(interrupt)
                    try:
                        return await action(process)
                    except OSError as error:  # the nursery would wrap it in a group
                        raise CfsError(f"the drill cannot continue: {error}") from error
                    finally:
                        tasks.cancel_scope.cancel()
        raise KeyboardInterrupt

    return run_once(main)
