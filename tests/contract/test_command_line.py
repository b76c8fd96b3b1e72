"""Tests that the public interface of the `cfs` command stays backward compatible.

See `offers`.
"""

from itertools import chain

import pytest
import typer

from tests.contract import offers
from tests.contract.offers import broken


def test_the_recorded_interface_is_still_supported():
    offers.check(chain(offers.of_commands(), offers.of_functions()))


def test_an_option_may_be_widened():
    def before(count: int = typer.Option()):
        pass

    def after(count: str = typer.Option("1")):
        pass

    old, new = (
        list(offers.of_command(as_command(function), "cfs x")) for function in (before, after)
    )
    assert broken(new, lines(old)) == []
    assert broken(old, lines(new)) == [
        "cfs x --count TEXT",
        "cfs x --count else 1",
        "cfs x --count INTEGER needed, newly",
    ]


def as_command(function):
    app = typer.Typer(add_completion=False)
    app.command()(function)
    return typer.main.get_command(app)


def lines(entries):
    return [offer[0] for offer in entries]


@pytest.mark.parametrize(
    ("before", "now", "wrong"),
    [
        ("cfs x, cfs x --a", "cfs x, cfs x --b", ["cfs x --a"]),
        ("cfs x", "cfs x, cfs x --a TEXT needed", ["cfs x --a TEXT needed, newly"]),
        ("cfs x", "cfs x, cfs y, cfs y --a TEXT needed", []),
        ("x: a number", "x: a text", ["x: a number"]),
        ("x: a null", "x: a.b text", []),
        ("x: a[].b text", "x: a null", []),
        ("x: a[].b text", "x: a null, x: a[].c text", ["x: a[].b text"]),
    ],
)
def test_incompatible_changes_are_reported(before, now, wrong):
    assert broken([(line,) for line in now.split(", ")], before.split(", ")) == wrong
