"""The commands for shares, exports and SMB users keep ids, and warn about missing gateways."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from cfs.cli import gateway_volumes
from cfs.cli.commands import smb
from cfs.core.api import admin
from cfs.fs.node.quantity import ConfigurationError

NAME = "no-local-account"


@pytest.fixture
def add_user(monkeypatch):
    """Return a function that runs `cfs smb user add`, and returns the ids that it stores."""
    stored = [SimpleNamespace(name=NAME, uid=54002, gid=100, groups=(5000,))]

    def call(_directory, request):
        if isinstance(request, admin.SmbUserAdd):
            stored[0] = request
        return SimpleNamespace(users=stored, changed=False)

    def add(name, **options):
        smb.add_user(name, **options)
        return stored[0].uid, stored[0].gid, stored[0].groups

    monkeypatch.setattr(smb, "call_admin", call)
    monkeypatch.setattr(smb, "read_password", lambda **_: "secret")
    monkeypatch.setattr(smb, "wait_for_gateways", lambda *_: True)
    return add


def test_a_new_password_keeps_the_ids_of_a_user_without_an_account(add_user, capsys):
    assert add_user(NAME) == (54002, 100, (5000,))
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("options", "ids"),
    [({"user": "54002"}, (54002, 54002, ())), ({"also_in": ["7"]}, (54002, 100, (7,)))],
)
def test_the_groups_that_a_user_loses_are_named(add_user, capsys, options, ids):
    assert add_user(NAME, **options) == ids
    assert "has left the groups 5000" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["another-name", NAME.upper()])
def test_a_new_name_without_an_account_needs_a_uid(add_user, name):
    with pytest.raises(ConfigurationError, match=f"no user {name}; choose a uid with --user UID$"):
        add_user(name)


@pytest.mark.parametrize(
    ("protocol", "volume", "warning"),
    [
        ("smb", "default", "! no gateway serves SMB yet"),
        ("nfs", "default", ""),
        ("nfs", "physics", "! gateway g can serve only the default volume"),
        ("s3", "", ""),
        ("s3", "physics", "! no gateway serves S3 for volumes yet"),
    ],
)
def test_a_protocol_without_a_gateway_is_named(monkeypatch, capsys, protocol, volume, warning):
    services = [SimpleNamespace(protocol="nfs")]
    gateway = SimpleNamespace(name="g", all_volumes=False, services=services)
    monkeypatch.setattr(gateway_volumes, "fetch", lambda _: SimpleNamespace(gateways=[gateway]))
    gateway_volumes.warn_about_gateways(Path("/admin"), protocol, volume)
    assert capsys.readouterr().err.partition(":")[0] == warning
