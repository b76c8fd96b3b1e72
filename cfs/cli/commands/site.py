"""`cfs site`, `cfs failover` and `cfs failback`: replication and disaster recovery."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Detach, Directory, MaxRate, follow, show_started
from cfs.cli.commands.review import listed_policies
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.screen import Console
from cfs.core.api import admin
from cfs.core.api.site import FAILOVER_TIMEOUT_S
from cfs.core.errors import CfsError
from cfs.core.root.restore_hold import RELEASE
from cfs.core.root.restore_review import COMMAND
from cfs.fs.display.escaping import one_line
from cfs.fs.node.quantity import optional_rate, parse_rate
from cfs.net.clocks import format_duration

INVITATION_S = 3600
PAUSE_S = 60.0
"""Timeout for pausing site replication, which first finishes applying the current update."""
WIDTH = 100
ROLE_LABELS = {"writes": "primary", "follows": "secondary", "aside": "diverged, needs cfs failback"}

app = typer.Typer(help="Manage replication to a secondary site.", no_args_is_help=True)


@app.command()
def invite(
    name: Annotated[str, typer.Argument(help="Name of the new site and its cluster.")],
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Create an invitation for a new secondary site.

    Run this at the primary, and pass the invitation to `cfs cluster init --follow` at the new site.
    It is valid for an hour. Keep it secret: it grants read access to all files.
    """
    invitation = call_admin(directory, admin.SiteInvite(site=name, valid_s=INVITATION_S))
    if as_json:
        typer.echo(
            json.dumps(
                {"site": name, "invitation": invitation.token, "expires_ms": invitation.expires_ms},
                indent=2,
            )
        )
        return
    typer.echo(invitation.token)
    typer.echo(
        (
            "save the line above in FILE, and within an hour run at the new site: cfs "
            f"cluster init --name {one_line(name)} --follow FILE ..."
        ),
        err=True,
    )


@app.command()
def status(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Show this site's role and the replication lag.

    The lag is the age of the secondary's newest recovery point, which is your current RPO.
    """
    state = call_admin(directory, admin.SiteStatus())
    alone = f"{state.name} is the only site; add a secondary with cfs site invite"
    typer.echo(json.dumps(admin.plain(state), indent=2) if as_json else state.summary or alone)


@app.command("list")
def list_sites(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """List the sites and their roles, starting with this one."""
    sites = _sites(call_admin(directory, admin.SiteStatus()))
    if as_json:
        typer.echo(json.dumps(sites, indent=2))
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("site", "role", "recovery point"):
        table.add_column(column, no_wrap=True)
    for site in sites:
        behind = site["behind_ms"]
        age = "now" if site["role"] == "writes" else "none yet"
        table.add_row(
            one_line(site["name"]),
            ROLE_LABELS[site["role"]],
            age if behind is None else f"{format_duration(behind / 1000)} ago",
        )
    Console(wide=WIDTH).print(table)


def _sites(state: admin.SiteStatusReply) -> list[dict[str, Any]]:
    """Return the name, role and replication lag of both sites, as the local site sees them."""
    others = {"writes": "follows", "follows": "writes", "aside": "writes"}
    pairs = [(state.name, state.role), (state.peer, others[state.role])]
    return [
        {"name": name, "role": role, "behind_ms": None if role == "writes" else state.behind_ms}
        for name, role in pairs
        if name
    ]


@app.command()
def forget(
    site: Annotated[str, typer.Argument(help="The other site.")],
    directory: Directory = ADMIN,
    accept_loss: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--accept-loss", help="Discard the other site's unmerged changes."),
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Stop replication permanently and revoke the other site's access.

    The other site keeps its data and stays read-only. To make it writable, run `cfs failover` there
    with --accept-loss.
    """
    state = call_admin(directory, admin.SiteForget(site=site, accept_loss=accept_loss))
    message = f"{one_line(state.name)} is the only site; access for {one_line(site)} is revoked"
    report("forgotten", message, as_json=as_json, name=state.name, site=site)


def failover(
    site: Annotated[str, typer.Argument(help="The secondary site to promote.")],
    directory: Directory = ADMIN,
    accept_loss: Annotated[  # noqa: FBT002
        bool,
        typer.Option(
            "--accept-loss",
            help=(
                "Fail over although the primary is unreachable. Unreplicated writes are lost "
                "unless `cfs failback` later recovers them."
            ),
        ),
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Promote the secondary site to primary.

    Use this for planned maintenance or disaster recovery. If both sites are up, no data is lost:
    the old primary becomes read-only, and its remaining changes are replicated first.
    """
    wanted = admin.SiteFailover(site=site, accept_loss=accept_loss)
    state = call_admin(directory, wanted, timeout_s=FAILOVER_TIMEOUT_S)
    if as_json:
        typer.echo(json.dumps(admin.plain(state), indent=2))
        return
    typer.echo(f"{state.name} is now the primary")
    if state.lost_ms:
        typer.echo(
            f"the last {format_duration(state.lost_ms / 1000)} of changes at {state.peer} "
            "were not replicated"
        )
        if _has_suspended_policies(directory):
            typer.echo(f"no policy opens an S3 bucket until you have run {COMMAND} --done")


def _has_suspended_policies(directory: Path) -> bool:
    try:
        return listed_policies(directory)[1] is not None
    except CfsError:  # the failover has succeeded, and cfs status asks for the review too
        return False


def failback(
    directory: Directory = ADMIN,
    dry_run: Annotated[  # noqa: FBT002
        bool, typer.Option("--dry-run", help="Show the plan and change nothing.")
    ] = False,
    no_merge: Annotated[  # noqa: FBT002
        bool, typer.Option("--no-merge", help="Set every change of the old primary aside.")
    ] = False,
    independent: Annotated[
        list[str] | None,
        typer.Option(
            "--independent",
            help="A directory, such as /projects, whose subdirectories are unrelated. Repeatable.",
        ),
    ] = None,
    max_rate: MaxRate = "",
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Merge the old primary's changes and make it primary again.

    Run it at either site, once both are up. Nothing that was written at the promoted site changes.
    Changes that could mix with it are set aside and listed by cfs site conflicts. Both trees are
    kept as snapshots. If it is interrupted, run it again.
    """
    if no_merge and independent:
        raise typer.BadParameter("--independent has no effect with --no-merge: give only one")
    request = admin.SiteFailback(
        rate=optional_rate(max_rate),
        dry_run=dry_run,
        no_merge=no_merge,
        independent=_as_listed(independent or []),
    )
    number = call_admin(directory, request).id
    show_started(
        directory, number, as_json=as_json, detach=detach, summary=_plan if dry_run else _outcome
    )


def _plan(job: admin.Job) -> str:
    plan = job.result
    lines = [f"{'carry over':<11} {text}" for text in plan["settings"]]
    for row in plan["changes"]:
        why = f" ({row['reason']})" if row["reason"] else ""
        lines.append(f"{row['action']:<11} {row['change']:<11} {row['path']}{why}")
    if more := plan["merge_count"] + plan["conflict_count"] - len(plan["changes"]):
        lines.append(f"... and {more} more")
    lines.append(
        f"Dry run: of the changes at {plan['site']}, {plan['merge_count']} would be merged and "
        f"{plan['conflict_count']} set aside."
    )
    return "\n".join(map(one_line, lines))


def _outcome(job: admin.Job) -> str:
    result = job.result
    lines = [f"Failback complete: {result['site']} is the primary again."]
    if kept := result.get("snapshots"):
        lines.append(f"Snapshots kept until you delete them: {', '.join(kept)}")
    if count := result["conflict_count"]:
        lines.append(f"Changes set aside: {count}. List them with cfs site conflicts.")
    else:
        lines.append("No conflicts.")
    if result.get("held"):
        lines.append(
            f"Replication is stopped, because {result['site']} is on hold after it went back to "
            f"an earlier state: check its files, then run {RELEASE} there."
        )
    return "\n".join(map(one_line, lines))


@app.command()
def conflicts(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """List the changes of the old primary that a failback set aside.

    An entry stays until it is applied or discarded, or until its file is moved or removed.
    """
    rows: list[dict[str, str]] = []
    page = admin.Conflicts(conflicts=())
    while True:
        page = call_admin(directory, admin.SiteConflicts(cursor=page.cursor))
        plain = admin.ConflictDetail(change="modified", reason="both sites changed it")
        details = page.details or (plain,) * len(page.conflicts)
        rows += [
            {"path": path, "beside": beside, **admin.plain(detail)}
            for (path, beside), detail in zip(page.conflicts, details, strict=True)
        ]
        if not page.cursor:
            break
    if as_json:
        typer.echo(json.dumps(rows, indent=2))
        return
    for row in rows:
        line = f"{row['path']}   the other version: {row['beside']}   ({row['change']}; "
        typer.echo(one_line(f"{line}{row['reason']})"))
    if rows:
        typer.echo("Resolve them with cfs site apply PATH or cfs site discard PATH.", err=True)
    else:
        typer.echo("No conflicts: no file or setting is set aside.")


Listed = Annotated[
    list[str],
    typer.Argument(help="Paths as cfs site conflicts prints them, or directories above them."),
]


@app.command()
def apply(
    paths: Listed,
    directory: Directory = ADMIN,
    whole: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--whole", help="Make each directory exactly what the old primary had."),
    ] = False,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Replace live files with the versions that a failback set aside.

    Stop the programs that use them first. The live tree is kept as a snapshot. A repository or a
    database that CFS recognises is always replaced whole; give --whole for any other application.
    """
    request = admin.SiteResolve(paths=_as_listed(paths), apply=True, whole=whole)
    follow(
        directory, call_admin(directory, request, timeout_s=FAILOVER_TIMEOUT_S).id, as_json=as_json
    )


@app.command()
def discard(
    paths: Listed,
    directory: Directory = ADMIN,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Discard changes that a failback set aside.

    They remain available in the snapshot of the old primary.
    """
    request = admin.SiteResolve(paths=_as_listed(paths), apply=False)
    follow(
        directory, call_admin(directory, request, timeout_s=FAILOVER_TIMEOUT_S).id, as_json=as_json
    )


@app.command()
def pause(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Pause replication; the secondary keeps its current recovery point.

    This works at either site, and only the same site can resume it. A failover ends the pause.
    """
    _control_replication(directory, admin.SiteReplication(paused=True), as_json=as_json)


@app.command()
def resume(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Resume replication that was paused at this site."""
    _control_replication(directory, admin.SiteReplication(paused=False), as_json=as_json)


@app.command()
def throttle(
    rate: Annotated[str, typer.Argument(help="Bytes per second, such as 20M, or none.")],
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Limit the bandwidth of replication.

    Each site has a limit of its own, and the lower one applies, also to a running transfer.
    """
    _control_replication(directory, admin.SiteReplication(rate=parse_rate(rate)), as_json=as_json)


def _as_listed(paths: list[str]) -> tuple[str, ...]:
    """Spell paths as listings do, with escapes for the bytes that are not UTF-8."""
    if "" in paths:
        raise typer.BadParameter("a path is empty: give / to name everything")
    return tuple(os.fsencode(path).decode(errors="backslashreplace") for path in paths)


def _control_replication(directory: Path, request: admin.SiteReplication, *, as_json: bool) -> None:
    state = call_admin(directory, request, timeout_s=PAUSE_S)
    message = one_line(state.summary) or f"the limit applies once {state.name} has a second site"
    typer.echo(json.dumps(admin.plain(state), indent=2) if as_json else message)
