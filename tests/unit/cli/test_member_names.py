"""A machine's name stands for the member of it that a command is about."""

from types import SimpleNamespace

import pytest

from cfs.cli import member_names
from cfs.cli.commands import scrub
from cfs.cli.member_names import NODES, choose
from cfs.core.api.admin import CertificateRow
from cfs.core.api.cluster import Role
from cfs.core.errors import Refused

MEMBERS = {
    "c": "meta",
    "c-disk": "storage",
    "c-gateway": "gateway",
    "d-disk": "storage",
    "d-client": "client",
    "gone": "meta",
    "gone-disk": "storage",
    "lost-disk": "storage",
}
ROWS = [
    CertificateRow(
        serial="1",
        role=role,
        name=name,
        node=0,
        expires_ms=0,
        revoked=name in {"gone", "lost-disk"},
    )
    for name, role in MEMBERS.items()
]


@pytest.mark.parametrize(
    ("name", "roles", "member", "note"),
    [
        ("c", [Role.STORAGE], "c-disk", "using c-disk"),
        ("c", [Role.GATEWAY], "c-gateway", "using c-gateway"),
        ("c", NODES, "c", "storage node is c-disk"),
        ("d", NODES, "d-disk", "using d-disk"),
        ("lost", NODES, "lost-disk", "using lost-disk"),
        ("gone", tuple(Role), "gone", ""),
        ("c-disk", NODES, "c-disk", ""),
        ("c-gateway", NODES, "c-gateway", ""),
        ("nowhere", NODES, "nowhere", ""),
    ],
)
def test_a_members_own_name_comes_before_its_machines(capsys, name, roles, member, note):
    assert choose(ROWS, name, roles) == member
    printed = capsys.readouterr().err
    assert note in printed if note else not printed


def test_scrub_takes_the_storage_node_of_a_machine(monkeypatch):
    nodes = [SimpleNamespace(node=n, name=r.name, role=r.role) for n, r in enumerate(ROWS)]
    reply, started = SimpleNamespace(certificates=ROWS, nodes=nodes), []
    for module in member_names, scrub:
        monkeypatch.setattr(module, "call_admin", lambda *_: reply)
    monkeypatch.setattr(scrub, "start_and_follow", lambda *job, **_: started.append(job[2]))
    scrub.scrub(node="c", detach=True)
    assert [spec["nodes"] for spec in started] == [[list(MEMBERS).index("c-disk")]]


def test_a_machine_with_several_fitting_members_is_refused():
    with pytest.raises(Refused, match="d-client, d-disk: name one"):
        choose(ROWS, "d", tuple(Role))
