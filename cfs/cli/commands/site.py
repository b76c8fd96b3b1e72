"""`cfs site` and `cfs failover`: another site, and which of the two writes."""

from __future__ import annotations

import json
import os
from typing import Annotated, Any

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.commands.jobs import ADMIN, Detach, Directory, MaxRate, ask_admin, follow, show_started
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.screen import Console, one_line
from cfs.core.api import admin
from cfs.fs.node.quantity import parse_rate
from cfs.net.clocks import span

INVITATION_S = 3600
TAKE_S = 3600.0
"""What is missing may take its time on the way: who cut that short would leave no site writing."""
WIDTH = 100
DOES = {"writes": "writes", "follows": "follows", "aside": "keeps what it had, until cfs failback"}

app = typer.Typer(help="A second site: invite it, see how far it is.", no_args_is_help=True)


@app.command()
def invite(
    name: Annotated[str, typer.Argument(help="Name of the new site and its cluster.")],
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Print an invitation for a cluster that is to follow this one.

    Whoever has it can read all files, for an hour.
    """
    made = ask_admin(directory, admin.SiteInvite(site=name, valid_s=INVITATION_S))
    if as_json:
        typer.echo(json.dumps({"site": name, "invitation": made.token,
                               "expires_ms": made.expires_ms}, indent=2))  # fmt: skip
        return
    typer.echo(made.token)
    typer.echo(
        f"within an hour, there: cfs cluster init --name {one_line(name)} --follow FILE ..., "
        "with the line above in FILE",
        err=True,
    )


@app.command()
def status(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Show which site writes, and how old the newest moment is that the other one has."""
    found = ask_admin(directory, admin.SiteStatus())
    alone = f"{found.name} is the only site; cfs site invite makes another possible"
    typer.echo(json.dumps(admin.plain(found), indent=2) if as_json else found.said or alone)


@app.command("list")
def list_sites(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """List the sites that this one knows, itself first, and what each does."""
    sites = _sites(ask_admin(directory, admin.SiteStatus()))
    if as_json:
        typer.echo(json.dumps(sites, indent=2))
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("site", "does", "has everything up to"):
        table.add_column(column, no_wrap=True)
    for one in sites:
        behind = one["behind_ms"]
        age = "now" if one["role"] == "writes" else "nothing whole yet"
        table.add_row(
            one_line(one["name"]), DOES[one["role"]],
            age if behind is None else f"{span(behind / 1000)} ago",
        )  # fmt: skip
    Console(wide=WIDTH).print(table)


def _sites(known: admin.SiteStanding) -> list[dict[str, Any]]:
    """Tell of both sites what the asked one knows."""
    others = {"writes": "follows", "follows": "writes", "aside": "writes"}
    pairs = [(known.name, known.role), (known.peer, others[known.role])]
    return [
        {"name": name, "role": does, "behind_ms": None if does == "writes" else known.behind_ms}
        for name, does in pairs
        if name
    ]


@app.command()
def forget(
    site: Annotated[str, typer.Argument(help="The other site.")],
    directory: Directory = ADMIN,
    accept_loss: Annotated[  # noqa: FBT002 - an option
        bool,
        typer.Option("--accept-loss", help="Give up what it has and was not merged."),
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Have this site be the only one: the other one hears nothing more, and is let in no more.

    It keeps what it has and stays read-only; cfs failover there, with --accept-loss, has it write.
    """
    found = ask_admin(directory, admin.SiteForget(site=site, accept_loss=accept_loss))
    said = f"{one_line(found.name)} is the only site; {one_line(site)} is let in no more"
    report("forgotten", said, as_json=as_json, name=found.name, site=site)


def failover(
    site: Annotated[str, typer.Argument(help="The site that is to write.")],
    directory: Directory = ADMIN,
    accept_loss: Annotated[  # noqa: FBT002 - an option
        bool,
        typer.Option("--accept-loss", help="The other site is out of reach: go on without it."),
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Have the site that follows write, and the other one follow it.

    With both sites up nothing is lost: the other one stops, and what is missing comes over first.
    """
    wanted = admin.SiteFailover(site=site, accept_loss=accept_loss)
    found = ask_admin(directory, wanted, timeout_s=TAKE_S)
    if as_json:
        typer.echo(json.dumps(admin.plain(found), indent=2))
        return
    typer.echo(f"{found.name} writes")
    if found.lost_ms:
        typer.echo(f"what {found.peer} took in its last {span(found.lost_ms / 1000)} is not here")


def failback(
    directory: Directory = ADMIN,
    dry_run: Annotated[  # noqa: FBT002 - an option
        bool, typer.Option("--dry-run", help="Show the plan and change nothing.")
    ] = False,
    no_merge: Annotated[  # noqa: FBT002 - an option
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
    """Merge the changes of the old primary, and make it the primary again.

    Run it at either site, once both are up. Nothing that was written at the promoted site changes.
    Changes that could mix with it are set aside and listed by cfs site conflicts. Both trees are
    kept as snapshots. If it is interrupted, run it again.
    """
    if no_merge and independent:
        raise typer.BadParameter("--independent has no effect with --no-merge: give only one")
    request = admin.SiteFailback(
        rate=parse_rate(max_rate) if max_rate else None, dry_run=dry_run, no_merge=no_merge,
        independent=_as_listed(independent or []),
    )  # fmt: skip
    number = ask_admin(directory, request).id
    if detach:
        show_started(directory, number, as_json=as_json, detach=True)
    else:
        follow(directory, number, as_json=as_json, summary=_plan if dry_run else _outcome)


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
    lines = [f"job {job.id} ({job.kind}) done: {result['site']} is the primary again"]
    if kept := result.get("snapshots"):
        lines.append(f"Snapshots kept until you delete them: {', '.join(kept)}")
    if count := result["conflict_count"]:
        lines.append(f"Changes set aside: {count}. List them with cfs site conflicts.")
    return "\n".join(map(one_line, lines))


@app.command()
def conflicts(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """List the changes of the old primary that a failback set aside.

    An entry stays until it is applied or discarded, or until its file is moved or removed.
    """
    found: list[dict[str, str]] = []
    page = admin.Conflicts(conflicts=())
    while True:
        page = ask_admin(directory, admin.SiteConflicts(cursor=page.cursor))
        plain = admin.ConflictDetail(change="modified", reason="both sites changed it")
        details = page.details or (plain,) * len(page.conflicts)
        found += [
            {"path": path, "beside": beside, **admin.plain(detail)}
            for (path, beside), detail in zip(page.conflicts, details, strict=True)
        ]
        if not page.cursor:
            break
    if as_json:
        typer.echo(json.dumps(found, indent=2))
        return
    for one in found:
        line = f"{one['path']}   the other version: {one['beside']}   ({one['change']}; "
        typer.echo(one_line(f"{line}{one['reason']})"))
    if found:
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
    whole: Annotated[  # noqa: FBT002 - an option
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
    follow(directory, ask_admin(directory, request, timeout_s=TAKE_S).id, as_json=as_json)


@app.command()
def discard(
    paths: Listed,
    directory: Directory = ADMIN,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Remove changes that a failback set aside. The snapshot of the old primary still has them."""
    request = admin.SiteResolve(paths=_as_listed(paths), apply=False)
    follow(directory, ask_admin(directory, request, timeout_s=TAKE_S).id, as_json=as_json)


def _as_listed(paths: list[str]) -> tuple[str, ...]:
    """Spell paths as listings do, with escapes for the bytes that are not UTF-8."""
    if "" in paths:
        raise typer.BadParameter("a path is empty: give / to name everything")
    return tuple(os.fsencode(path).decode(errors="backslashreplace") for path in paths)
