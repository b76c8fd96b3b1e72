"""`cfs admin`: maintenance of a running cluster."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands import (
    admin_backup,
    admin_node,
    clock,
    cost,
    events,
    index,
    jobs,
    links,
    placement_groups,
    release,
    repair,
    restore,
    review,
    scrub,
    sessions,
    shards,
    top,
    upgrade,
    webhook,
)
from cfs.cli.commands.api_token import app as token_app
from cfs.cli.commands.audit import audit
from cfs.cli.commands.drill import app as drill_app
from cfs.cli.commands.jobs import (
    ADMIN,
    Detach,
    Directory,
    MaxRate,
    ensure_running,
    follow,
    start_and_follow,
    unfinished,
)
from cfs.cli.commands.preflight import preflight
from cfs.cli.output.placement import show_plan
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.totals import size
from cfs.core.api import admin
from cfs.core.root.settings import SETTINGS, Unit
from cfs.fs.node.configuration import ConfigurationError, nearest
from cfs.fs.node.quantity import parse_duration, parse_fraction, parse_profile, parse_rate

WIDTH = 100

app = typer.Typer(
    help="Maintain the cluster: jobs, scrub, rebalance, backup, upgrade.", no_args_is_help=True
)
app.command("jobs")(jobs.list_jobs)
app.add_typer(jobs.app, name="job")
app.command("scrub")(scrub.scrub)
app.command("findings")(scrub.findings)
app.command("repair")(repair.repair)
app.command("fsck")(scrub.fsck)
app.command("clock")(clock.clock)
app.command("audit")(audit)
app.add_typer(token_app, name="token")
app.command("events")(events.events)
app.command("top")(top.top)
app.command("sessions")(sessions.sessions)
app.command("links")(links.links)
app.add_typer(index.app)
app.add_typer(cost.app)
app.add_typer(webhook.app, name="webhook")
app.command("backup")(admin_backup.backup)
app.command("restore")(restore.restore)
app.command("release")(release.release)
app.command("review")(review.review)
app.command("forget-backup")(admin_backup.forget_backup)
app.command("preflight")(preflight)
app.add_typer(drill_app, name="drill")
app.add_typer(admin_node.aliases, name="node")
app.add_typer(placement_groups.app, name="groups")
app.add_typer(shards.app, name="shards")
app.add_typer(upgrade.app, name="upgrade")
profile_app = typer.Typer(help="Show or change the erasure coding profile.", no_args_is_help=True)
app.add_typer(profile_app, name="profile")


@app.command()
def rebalance(
    directory: Directory = ADMIN,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the plan only.")] = False,  # noqa: FBT002
    max_rate: MaxRate = "",
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Rebalance data across the storage nodes in proportion to their weights.

    Run this after adding a node or changing a weight or failure domain. It moves as little data as
    possible, and then balances the disks of each node.
    """
    plan = call_admin(directory, admin.RebalancePlan())
    if as_json and dry_run:
        typer.echo(json.dumps(admin.plain(plan), indent=2))
    elif not as_json:
        show_plan(plan)
    if dry_run:
        return
    if _attach_to_existing(directory, "rebalance", rate=max_rate, as_json=as_json, detach=detach):
        return
    if not (plan.moves or plan.disk_bytes or as_json):
        return
    start_and_follow(directory, "rebalance", {}, rate=max_rate, as_json=as_json, detach=detach)


@app.command()
def settings(
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Show the cluster settings that `cfs admin set` can change."""
    reply = call_admin(directory, admin.SettingsGet())
    typer.echo(json.dumps(reply.settings, indent=2) if as_json else _settings_text(reply))


@app.command("set")
def set_setting(
    name: Annotated[str, typer.Argument(help="A setting listed by `cfs admin settings`.")],
    value: Annotated[
        str, typer.Argument(help="A number, or a value such as 50M, 10m, 80%, none or auto.")
    ],
    directory: Directory = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Change a cluster setting, with immediate effect."""
    current = call_admin(directory, admin.SettingsGet()).settings
    if name not in current:
        raise ConfigurationError(f"there is no setting '{name}'{nearest(name, current)}")
    if value == "auto":
        reply = call_admin(directory, admin.SettingAuto(name=name))
    else:
        number = _parse_setting(name, value)
        reply = call_admin(directory, admin.SettingSet(name=name, value=number))
    report("set", _settings_text(reply), as_json=as_json, name=name, value=reply.settings[name])


@profile_app.command("show")
def show_profile(directory: Directory = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Show the current erasure coding profile."""
    profile = call_admin(directory, admin.ProfileGet()).profile
    typer.echo(json.dumps({"profile": profile}) if as_json else profile)


@profile_app.command("set")
def set_profile(
    profile: Annotated[str, typer.Argument(help="DATA+PARITY, such as 2+1 or 4+2.")],
    directory: Directory = ADMIN,
    max_rate: MaxRate = "",
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Change the erasure coding profile.

    New data uses the profile immediately, and a background job re-encodes existing data. The change
    is refused if the cluster has too few failure domains, unless its machines have enough disks to
    hold several fragments each.
    """
    wanted = parse_profile(profile)
    call_admin(directory, admin.ProfileSet(data=wanted.data, parity=wanted.parity))
    if _attach_to_existing(directory, "reencode", rate=max_rate, as_json=as_json, detach=detach):
        return  # the cluster starts another job for the data that this one has already passed
    start_and_follow(directory, "reencode", {}, rate=max_rate, as_json=as_json, detach=detach)


def _parse_setting(name: str, value: str) -> float:
    """Parse a setting's value, which may have a unit. Raises ConfigurationError."""
    unit = SETTINGS[name].unit if name in SETTINGS else None  # the leader may be newer
    if unit == Unit.RATE:
        return float(parse_rate(value))
    try:
        number = float(value)
    except ValueError:
        if unit == Unit.SECONDS:
            return float(parse_duration(value))
        if unit == Unit.FRACTION:
            return parse_fraction(value)
        raise ConfigurationError(f"'{value}' is not a number; use 0 or more") from None
    if not math.isfinite(number) or number < 0:
        raise ConfigurationError(f"{name} cannot be {value}; use 0 or more")
    if unit == Unit.COUNT and not number.is_integer():
        raise ConfigurationError(f"{name} cannot be {value}; use a whole number")
    return number


def _settings_text(reply: admin.Settings) -> str:
    lines = []
    for name, value in reply.settings.items():
        setting = SETTINGS.get(name)
        is_rate = setting is not None and setting.unit == Unit.RATE
        shown = f"{size(int(value))}/s" if is_rate and value else f"{value:g}"
        if setting is not None and setting.choices and not value:
            shown = "auto"
        lines.append(f"{name:16} {shown:>12}   {setting.meaning if setting else ''}")
        if name in reply.scaled:
            lines[-1] += f", for each node; {size(reply.scaled[name])}/s in all (auto)"
    return "\n".join(lines)


def _attach_to_existing(
    directory: Path, kind: str, *, rate: str, as_json: bool, detach: bool
) -> bool:
    """Attach to an unfinished job of the given kind; return False if there is none.

    The job gets the rate limit of a manually started one, and is resumed if paused or failed.
    """
    job = unfinished(directory, kind)
    if job is None:
        return False
    if rate:
        limit = parse_rate(rate)
    else:
        reply = call_admin(directory, admin.SettingsGet())
        limit = reply.scaled.get("move_rate", int(reply.settings["move_rate"]))
    ensure_running(directory, job, limit)
    if not as_json:
        typer.echo(f"job {job.id} is already running, started by {job.started_by}")
    if not detach:
        follow(directory, job.id, as_json=as_json)
    return True
