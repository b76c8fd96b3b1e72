"""A repeated change of rights waits for the gateways, which may not apply the first one yet."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from cfs.cli.commands import s3_users, smb
from cfs.core.api import admin
from cfs.fs.console.api import users

LISTED = SimpleNamespace(
    users=[
        SimpleNamespace(name="ann", groups=("staff",), keys=("KEY",)),
        SimpleNamespace(name="new", groups=("fresh",), keys=()),
    ],
    policies=[
        SimpleNamespace(name="ann", users=("ann",), groups=()),
        SimpleNamespace(name="staff", users=(), groups=("staff",)),
        SimpleNamespace(name="new", users=("new",), groups=()),
        SimpleNamespace(name="fresh", users=(), groups=("fresh",)),
    ],
)


def changes(user, group):
    return [
        admin.S3UserEnable(name=user, enabled=False),
        admin.S3GroupEnable(name=group, enabled=False),
        admin.S3GroupAdd(name="denied", users=(user,)),
        admin.S3GroupRemove(name="former", users=(user,)),
        admin.S3PolicyAttach(policies=("p",), attached=False, user=user),
        admin.S3PolicyAttach(policies=("p",), attached=False, group=group),
        admin.S3PolicySet(name=user, document="{}"),
        admin.S3PolicySet(name=group, document="{}"),
    ]


def answer(request):
    return LISTED if isinstance(request, admin.S3UserList) else admin.S3Change()


@pytest.mark.parametrize(
    ("change", "waits"),
    [
        (admin.S3KeySet(access="KEY", enabled=False), True),
        *((change, True) for change in changes("ann", "staff")),
        *((change, False) for change in changes("new", "fresh")),
    ],
)
def test_a_change_without_effect_waits_if_it_concerns_keys(monkeypatch, change, waits):
    monkeypatch.setattr(s3_users, "call_admin", lambda _, request: answer(request))
    monkeypatch.setattr(s3_users, "wait_for_gateways", command := Mock())
    monkeypatch.setattr(users, "propagate", console := AsyncMock(return_value=()))
    s3_users.change(Path(), change)
    trio.run(users._change, AsyncMock(command=AsyncMock(side_effect=answer)), change)
    assert (command.called, console.called) == (waits, waits)


def test_a_repeated_replacement_of_an_smb_share_or_user_waits(monkeypatch):
    reply = SimpleNamespace(changed=False, directory=True, users=(), shares=())
    monkeypatch.setattr(smb, "call_admin", lambda *_: reply)
    monkeypatch.setattr(smb, "cluster_path", lambda *_: "/share")
    monkeypatch.setattr(smb, "read_password", lambda **_: "a new password")
    monkeypatch.setattr(smb, "warn_about_gateways", Mock())
    monkeypatch.setattr(smb, "wait_for_gateways", wait := Mock())
    smb.add_share("share", "/share", read_only=True)
    smb.add_user("ann", user="1001")
    assert wait.call_count == 2
