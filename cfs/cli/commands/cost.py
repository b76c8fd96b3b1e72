"""`cfs admin cost`, `prices` and `forecast`: what the data costs, and when the disks are full."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from msgspec.structs import asdict, replace

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.index_calls import ROOT, Limit, Timeout, Tree, account_id, ask, timeout_s, tree_path
from cfs.cli.mounted import path_inside
from cfs.cli.output.report import Json, report
from cfs.cli.output.rows import Csv, one_format, print_csv, print_table
from cfs.cli.output.totals import size
from cfs.core.api import admin
from cfs.core.api.reports import (
    WINDOW_S_MAX,
    WINDOW_S_MIN,
    Budget,
    CostReport,
    CostRow,
    PriceFile,
    Prices,
)
from cfs.fs.display.accounts import user_name
from cfs.fs.node.quantity import ConfigurationError, parse_duration

FILE_BYTES_MAX = 1 << 20

app = typer.Typer()
prices_app = typer.Typer(help="Set the prices and budgets of cost reports.", no_args_is_help=True)
app.add_typer(prices_app, name="prices")


@app.command()
def cost(
    path: Tree = ROOT,
    *,
    prices: Annotated[
        Path | None, typer.Option(help="Use this price file instead of the stored prices.")
    ] = None,
    limit: Limit = 10,
    timeout: Timeout = "1m",
    directory: Directory = ADMIN,
    as_csv: Csv = False,
    as_json: Json = False,
) -> None:
    """Show what the cluster costs, by volume, user and directory.

    The report also shows the budgets, and what deduplication and compression save. A path narrows
    the lists of users and directories.
    """
    one_format(csv=as_csv, json=as_json)
    request = admin.Cost(
        path=tree_path(path),
        limit=limit,
        prices=read_prices(prices) if prices else None,
        timeout_s=timeout_s(timeout),
    )
    result = ask(directory, request)
    if as_json:
        typer.echo(json.dumps(admin.plain(result), indent=2))
        return
    if as_csv:
        rows = [
            (title, row.name, row.bytes, row.per_day, row.per_month, result.currency)
            for title, section in _sections(result)
            for row in section
        ]
        print_csv(("section", "name", "bytes", "per_day", "per_month", "currency"), [rows])
    else:
        _print_cost(result)
    for warning in result.warnings:
        typer.echo(f"! {warning}", err=True)


@app.command()
def forecast(
    *,
    window: Annotated[str, typer.Option(help="The history to use, from 2d to 30d.")] = "30d",
    directory: Directory = ADMIN,
    as_json: Json = False,
) -> None:
    """Estimate when the cluster will be full.

    The cluster records its usage every hour, and a forecast needs a day of that history.
    """
    window_s = parse_duration(window)
    if not WINDOW_S_MIN <= window_s <= WINDOW_S_MAX:
        raise ConfigurationError(f"--window {window} is out of range; give 2d to 30d")
    result = call_admin(directory, admin.Forecast(window_s=window_s))
    if as_json:
        typer.echo(json.dumps(admin.plain(result), indent=2))
        return
    typer.echo(result.summary)
    typer.echo(f"raw space: {_usage(result.used, result.free, result.growth_per_day)}")
    for each in result.classes:
        usage = _usage(each.used, each.free, each.growth_per_day)
        typer.echo(f"{each.disks} disks ({', '.join(each.storage_classes)}): {usage}")
        typer.echo(f"  {each.summary}")


def _usage(used: int, free: int, growth: int | None) -> str:
    trend = f", {'+' if growth > 0 else '-'}{size(abs(growth))} a day" if growth else ""
    return f"{size(used)} used, {size(free)} free{trend}"


@prices_app.command("set")
def set_prices(
    file: Annotated[Path, typer.Argument(help="A price file in TOML.")],
    *,
    directory: Directory = ADMIN,
    as_json: Json = False,
) -> None:
    """Store a price file in the cluster, replacing all prices and budgets.

    The keys are disk_tb_month (per raw TB) and, optionally, currency, bucket_tb_month and
    fixed_month. Each budget table has a name, a limit (month), and optionally a user (or
    uid) and a directory, which may be a path on a mount.
    """
    call_admin(directory, admin.PricesSet(prices=read_prices(file)))
    report("prices_set", "prices stored; see cfs admin cost", as_json=as_json)


@prices_app.command()
def show(*, directory: Directory = ADMIN, as_json: Json = False) -> None:
    """Print the stored prices and budgets as a price file."""
    prices = call_admin(directory, admin.PricesShow())
    tables = "\n\n[[budget]]\n".join([_toml(prices), *map(_toml, prices.budget)])
    typer.echo(json.dumps(admin.plain(prices), indent=2) if as_json else tables)


@prices_app.command()
def remove(*, directory: Directory = ADMIN, as_json: Json = False) -> None:
    """Remove the stored prices and budgets."""
    call_admin(directory, admin.PricesSet(prices=None))
    report("prices_removed", "prices and budgets removed", as_json=as_json)


def read_prices(path: Path) -> PriceFile:
    """Read a price file. Raises ConfigurationError."""
    with path.open("rb") as file:
        data = file.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise ConfigurationError(f"{path} is too large for a price file; check its name")
    try:
        values = tomllib.loads(data.decode("utf-8-sig"))
        if isinstance(values.get("budget"), list):
            values["budget"] = [
                _resolved(b) if isinstance(b, dict) else b for b in values["budget"]
            ]
        return msgspec.convert(values, PriceFile)
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise ConfigurationError(f"{path}: {error}; see cfs admin prices set --help") from None


def _resolved(budget: dict[str, Any]) -> dict[str, Any]:
    """Replace this machine's names in a budget with a uid and a path from the root of CFS."""
    result = dict(budget)
    if "user" in result:
        if "uid" in result:
            raise ValueError("a budget has both user and uid: remove one")
        result["uid"] = account_id(str(result.pop("user")))
    directory = result.get("directory")
    if isinstance(directory, str) and directory.startswith("/"):
        result["directory"] = path_inside(Path(directory))
    return result


def _toml(table: Prices | Budget) -> str:
    lines = []
    for key, value in asdict(table).items():
        if isinstance(value, str):
            escaped = (
                c if c.isprintable() and c not in '"\\' else f"\\U{ord(c):08x}" for c in value
            )
            lines.append(f'{key} = "{"".join(escaped)}"')
        elif isinstance(value, int | float):
            lines.append(f"{key} = {value}")
    return "\n".join(lines)


def _sections(result: CostReport) -> Iterator[tuple[str, tuple[CostRow, ...]]]:
    yield "component", result.components
    yield "saving", result.savings
    yield "volume", result.volumes
    yield "user", tuple(replace(row, name=user_name(row.name)) for row in result.users)
    yield "directory", result.directories


def _print_cost(result: CostReport) -> None:
    unit = result.currency
    typer.echo(f"{_money(result.per_day)} {unit} a day, {_money(result.per_month)} {unit} a month")
    if result.per_tb_month is not None and result.data_per_tb_month is not None:
        typer.echo(
            f"per TB-month of files: {_money(result.data_per_tb_month)} {unit}, "
            f"or {_money(result.per_tb_month)} {unit} with free space and fixed costs"
        )
    for title, section in _sections(result):
        if section:
            rows = [
                (size(r.bytes), _money(r.per_day), _money(r.per_month), r.name) for r in section
            ]
            typer.echo()
            print_table(("size", "per day", "per month", title), [rows], range(3))
    budgets = [
        (
            _money(b.per_month),
            _money(b.limit),
            b.name,
            b.error or ("EXCEEDED" if b.per_month > b.limit else "ok"),
        )
        for b in result.budgets
    ]
    if budgets:
        typer.echo()
        print_table(("per month", "limit", "budget", "state"), [budgets], range(2))


def _money(amount: float) -> str:
    return f"{amount:.6f}" if 0 < amount < 0.01 else f"{amount:,.2f}"
