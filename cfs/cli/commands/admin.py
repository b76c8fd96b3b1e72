"""`cfs admin`: what an operator does to a running cluster."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.commands import admin_node, backup, events, jobs, restore, scrub, top, upgrade
from cfs.cli.commands.jobs import (
    ADMIN,
    Detach,
    Directory,
    MaxRate,
    ask_admin,
    follow,
    go_on,
    start_and_follow,
    unfinished,
)
from cfs.cli.output.placement import show_plan
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.totals import size
from cfs.core.api import admin
from cfs.fs.node.configuration import ConfigurationError, nearest
from cfs.fs.node.quantity import parse_profile, parse_rate, seconds_of, share_of

WIDTH = 100

app = typer.Typer(help="Look after a running cluster.", no_args_is_help=True)
app.command("jobs")(jobs.list_jobs)
app.add_typer(jobs.app, name="job")
app.command("scrub")(scrub.scrub)
app.command("findings")(scrub.findings)
app.command("fsck")(scrub.fsck)
app.command("events")(events.events)
app.command("top")(top.top)
app.command("backup")(backup.backup)
app.command("restore")(restore.restore)
app.add_typer(admin_node.app, name="node")
app.add_typer(upgrade.app, name="upgrade")
profile_app = typer.Typer(help="Show or change the erasure profile.", no_args_is_help=True)
app.add_typer(profile_app, name="profile")


@app.command()
def rebalance(
    directory: Directory = ADMIN,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the plan only.")] = False,  # noqa: FBT002
    max_rate: MaxRate = "",
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Give every storage node its share of the data, by its weight, moving as little as can be."""
    plan = ask_admin(directory, admin.RebalancePlan())
    if as_json and dry_run:
        typer.echo(json.dumps(admin.plain(plan), indent=2))
    elif not as_json:
        show_plan(plan)
    if dry_run:
        return
    if _joined_in(directory, "rebalance", rate=max_rate, as_json=as_json, detach=detach):
        return
    if not plan.moves and not as_json:
        return
    start_and_follow(directory, "rebalance", {}, rate=max_rate, as_json=as_json, detach=detach)


@app.command()
def settings(
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Show what `cfs admin set` can change."""
    found = ask_admin(directory, admin.SettingsGet()).settings
    typer.echo(json.dumps(found, indent=2) if as_json else _settings_text(found))


@app.command("set")
def set_setting(
    name: Annotated[str, typer.Argument(help="grace_s, share_max, repair_rate...")],
    value: Annotated[str, typer.Argument(help="As 50M or none, 10m, 80%; or a number.")],
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Change a setting of the running cluster; counts at once."""
    known = ask_admin(directory, admin.SettingsGet()).settings
    if name not in known:
        raise ConfigurationError(f"there is no setting '{name}'{nearest(name, known)}")
    number = _setting_of(name, value)
    found = ask_admin(directory, admin.SettingSet(name=name, value=number)).settings
    report("set", _settings_text(found), as_json=as_json, name=name, value=found[name])


@profile_app.command("show")
def show_profile(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Show the erasure profile in force."""
    profile = ask_admin(directory, admin.ProfileGet()).profile
    typer.echo(json.dumps({"profile": profile}) if as_json else profile)


@profile_app.command("set")
def set_profile(
    profile: Annotated[str, typer.Argument(help="DATA+PARITY, as 2+1 or 4+2.")],
    directory: Directory = ADMIN,
    max_rate: MaxRate = "",
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Change the erasure profile: new data at once, what is stored by a job in the background.

    Refused when there are fewer failure domains than it needs.
    """
    wanted = parse_profile(profile)
    ask_admin(directory, admin.ProfileSet(data=wanted.data, parity=wanted.parity))
    if _joined_in(directory, "reencode", rate=max_rate, as_json=as_json, detach=detach):
        return  # what it has passed by is done by the next, which the cluster starts
    start_and_follow(directory, "reencode", {}, rate=max_rate, as_json=as_json, detach=detach)


def _setting_of(name: str, value: str) -> float:
    """Read a setting's value, by the end of its name. Raises ConfigurationError."""
    if name.endswith("_rate"):
        return float(parse_rate(value))
    try:
        number = float(value)
    except ValueError:
        if name.endswith("_s"):
            return float(seconds_of(value))
        if name.endswith("_share") or name.startswith("share_"):
            return share_of(value)
        raise ConfigurationError(f"'{value}' is no number; write one from 0 on") from None
    if not math.isfinite(number) or number < 0:
        raise ConfigurationError(f"{name} cannot be {value}; write a number from 0 on")
    return number


def _settings_text(found: dict[str, int | float]) -> str:
    lines = []
    for name, value in found.items():
        shown = f"{size(int(value))}/s" if name.endswith("_rate") and value else f"{value:g}"
        lines.append(f"{name:16} {shown:>12}   {_MEANING.get(name, '')}")
    return "\n".join(lines)


def _joined_in(directory: Path, kind: str, *, rate: str, as_json: bool, detach: bool) -> bool:
    """Follow the job of a kind that is there already, as fast as one that is asked for.

    One that is paused or failed goes on. False: there is none.
    """
    job = unfinished(directory, kind)
    if job is None:
        return False
    if rate:
        bound = parse_rate(rate)
    else:
        bound = int(ask_admin(directory, admin.SettingsGet()).settings["move_rate"])
    go_on(directory, job, bound)
    if not as_json:
        typer.echo(f"job {job.id} is at it already, begun by {job.started_by}")
    if not detach:
        follow(directory, job.id, as_json=as_json)
    return True


_MEANING = {
    "grace_s": "seconds a node or disk is missing before its data is re-homed",
    "share_max": "share of a role missing at once beyond which nothing is moved: a network fault",
    "repair_rate": "bytes a second of a repair that begins",
    "move_rate": "bytes a second of a drain or rebalance that begins",
    "warn_share": "a storage disk fuller than this is warned of",
    "critical_share": "a storage disk fuller than this is warned of urgently",
    "uneven_share": "a node further off its share than this part of it is evened out; 0: none",
    "quiet_rate": "bytes a second of what nobody asked for: evening out, compaction",
    "site_period_s": "how often a site that follows asks for what has changed",
}
