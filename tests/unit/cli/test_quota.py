"""After a change the limits in force are said, not that there are some."""

from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from cfs.cli.commands import quota
from cfs.cli.commands.quota import in_force
from cfs.core.api.admin import QuotaRemove, QuotaRow
from cfs.core.api.quota import UNLIMITED, USER


@pytest.mark.parametrize(
    ("limits", "says"),
    [
        ({}, "no limit is in force"),
        ({"bytes_hard": UNLIMITED}, "no limit is in force"),
        ({"bytes_hard": 10 << 30}, "at most 10.0 GiB; it uses 1.0 KiB and 3 inodes"),
        (
            {"bytes_soft": 8 << 30, "inodes_hard": 100},
            "over 8.0 GiB for 7 days only, at most 100 inodes; it uses 1.0 KiB and 3 inodes",
        ),
    ],
)
def test_what_is_in_force_is_said(limits, says):
    row = QuotaRow(kind="user", id=7, bytes=1024, inodes=3, promised=0, grace_s=604_800, **limits)
    assert in_force(row).startswith(says)


def test_nothing_limits_who_has_no_row():
    assert in_force(None).startswith("no limit is in force")


@pytest.mark.parametrize(("command", "refused"), [("set", True), ("remove", False)])
def test_a_number_that_no_user_has_gets_no_limit_but_can_lose_one(monkeypatch, command, refused):
    asked = []

    def ask(_directory, request):
        asked.append(request)
        return SimpleNamespace(job=0, quotas=())

    monkeypatch.setattr(quota, "ask_admin", ask)
    words = [command, "--user", str(1 << 32), "--dir", "administrator"]
    done = CliRunner().invoke(quota.app, words + ["--bytes", "1G"] * refused)
    assert bool(done.exit_code) == refused
    assert (QuotaRemove(kind=USER, id=1 << 32) in asked) == (not refused)
