"""`cfs quota set` prints the resulting limits."""

from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from cfs.cli.commands import quota
from cfs.cli.commands.quota import describe_limits
from cfs.core.api.admin import QuotaRemove, QuotaRow
from cfs.core.api.quota import UNLIMITED, USER


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        ({}, "no limit is set"),
        ({"bytes_hard": UNLIMITED}, "no limit is set"),
        ({"bytes_hard": 10 << 30}, "at most 10.0 GiB; it uses 1.0 KiB and 3 inodes"),
        (
            {"bytes_soft": 8 << 30, "inodes_hard": 100},
            "over 8.0 GiB for 7 days only, at most 100 inodes; it uses 1.0 KiB and 3 inodes",
        ),
    ],
)
def test_the_current_limits_are_described(limits, expected):
    row = QuotaRow(kind="user", id=7, bytes=1024, inodes=3, promised=0, grace_s=604_800, **limits)
    assert describe_limits(row).startswith(expected)


def test_a_missing_quota_row_means_no_limit():
    assert describe_limits(None).startswith("no limit is set")


@pytest.mark.parametrize(("command", "refused"), [("set", True), ("remove", False)])
def test_a_quota_for_an_invalid_uid_can_be_removed_but_not_set(monkeypatch, command, refused):
    requests = []

    def ask(_directory, request):
        requests.append(request)
        return SimpleNamespace(job=0, quotas=())

    monkeypatch.setattr(quota, "call_admin", ask)
    words = [command, "--user", str(1 << 32), "--dir", "administrator"]
    done = CliRunner().invoke(quota.app, words + ["--bytes", "1G"] * refused)
    assert bool(done.exit_code) == refused
    assert (QuotaRemove(kind=USER, id=1 << 32) in requests) == (not refused)
