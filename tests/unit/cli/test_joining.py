"""Tests that a machine joins a cluster in every role its join token grants, even if interrupted."""

import io
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from cfs.cli import joining, units
from cfs.cli.commands import members
from cfs.cli.joining import JoinOptions, enrol_machine, read_token
from cfs.core.api.admin import Readmit
from cfs.core.errors import CfsError, Refused
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node.configuration import FILE_NAME, ConfigurationError, load
from cfs.net.token import decode_token
from tests.contract import offers
from tests.unit.fs.root.test_join import first_node

ROLES = ("meta", "storage", "client")


class Interrupted(Exception):
    pass


def test_an_interrupted_join_resumes(tmp_path, monkeypatch):
    """Test that joining a cluster can be resumed after an interruption at any step.

    Interrupt the join once before each enrolment and each configuration write.
    """
    done = set()

    def interrupt(name):
        real = getattr(joining, name)

        def call(*words, **more):
            step = (name, next(word for word in words if isinstance(word, Path)))
            if step not in done:
                done.add(step)
                raise Interrupted
            return real(*words, **more)

        monkeypatch.setattr(joining, name, call)

    interrupt("join")
    interrupt("write_configuration")
    home, disk = tmp_path / "machine", tmp_path / "disk"
    wanted = JoinOptions(name="b", host="127.0.0.1", port=7201, disks=(disk,), log_file="/log/cfs")

    async def main():
        async with first_node(tmp_path) as (_, admin, _first):
            replies = [await admin.admin("token_create", role=role) for role in ROLES]
            tokens = tuple(decode_token(reply["token"]) for reply in replies)
            for _ in range(2 * len(ROLES)):
                with pytest.raises(Interrupted):
                    await trio.to_thread.run_sync(enrol_machine, tokens, home, wanted)
            for _ in range(2):  # and once more when all is done
                await trio.to_thread.run_sync(enrol_machine, tokens, home, wanted)

    trio.run(main)
    joined = [NodeDirectory(home / role).membership() for role in ROLES]
    assert [(m.role, m.name, m.port, m.domain) for m in joined] == [
        ("meta", "b", 7201, "b"),
        ("storage", "b-disk", 7301, "b"),
        ("client", "b-client", 0, "b-client"),
    ]
    written = [load(home / role / FILE_NAME) for role in ROLES]
    assert [c.node.port for c in written] == [7201, 7301, 0]
    assert [c.storage.disks for c in written] == [(), (str(disk),), ()]
    assert [c.log.file for c in written] == [f"/log/{role}-cfs" for role in ROLES]
    assert "on 2 or more machines, and there are 1;" in joining.storage_shortage(home.iterdir())
    assert joining.storage_shortage(home.iterdir(), [home, home / "meta"])  # on one device
    assert not joining.storage_shortage(home.iterdir(), [home, Path("/proc")])
    with pytest.raises(Refused, match="specify its parent"):
        enrol_machine((), home / "meta", wanted)


def test_a_token_comes_from_exactly_one_source(tmp_path, monkeypatch):
    file = tmp_path / "token"
    file.write_text("cfs1.abc\n")
    assert read_token("cfs1.abc", None) == "cfs1.abc"
    assert read_token("", file) == "cfs1.abc\n"
    for text, named in (("", Path("-")), ("-", None)):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"cfs1.\nabc\n")))
        assert read_token(text, named) == "cfs1.\nabc\n"
    for text, named in (("", None), ("cfs1.abc", file)):
        with pytest.raises(ConfigurationError, match="--token-file"):
            read_token(text, named)
    file.write_bytes(b"\xff")
    with pytest.raises(CfsError, match="holds no token"):
        read_token("", file)


@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"]
)
def test_a_token_is_read_however_it_was_saved(tmp_path, encoding):
    file = tmp_path / "token"
    file.write_bytes("\u00a0cfs1.a\u00adbc\u00a0\r\n".encode(encoding))
    assert read_token("", file).strip() == "cfs1.abc"
    assert read_token("\ufeffcfs1.a\u200bbc", None) == "cfs1.abc"


def test_a_token_is_pasted_into_a_terminal_as_one_line(monkeypatch):
    text = f"cfs2.{'A' * 4000}\n"
    keyboard, terminal = os.openpty()
    with os.fdopen(keyboard, "w") as typed, os.fdopen(terminal) as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        typed.write(text)
        typed.flush()
        assert read_token("", Path("-")) == text


def test_units_start_only_nodes_in_the_standard_directories():
    homes = {role: Path("/var/lib/cfs", role) for role in (*ROLES, "gateway")}
    assert units.units_of(homes) == ["cfs-meta", "cfs-storage", "cfs-mount", "cfs-gateway"]
    for wrong in ({"meta": Path("/srv/meta")}, {"admin": Path("/var/lib/cfs/admin")}):
        with pytest.raises(Refused, match="omit --start"):
            units.units_of(wrong)


@pytest.mark.parametrize(
    ("state", "gateway", "command"),
    [
        ("enabled", "cfs-smb-gateway", "systemctl start cfs-storage"),
        ("disabled", "cfs-gateway", "cfs serve storage --dir /var/lib/cfs/storage"),
    ],
)
def test_members_are_started_by_the_units_that_are_enabled(monkeypatch, state, gateway, command):
    monkeypatch.setattr(units, "property_of", lambda *_: state)
    assert units.units_of({"gateway": Path("/var/lib/cfs/gateway")}) == [gateway]
    assert units.start_command("storage", Path("/var/lib/cfs/storage")) == command
    assert units.start_command("storage", Path("/srv/s")) == "cfs serve storage --dir /srv/s"


def test_the_directory_of_the_units_may_be_named_for_one_role_too(monkeypatch):
    done = []
    monkeypatch.setattr(members, "decode_tokens", lambda _: (SimpleNamespace(role="client"),))
    monkeypatch.setattr(
        joining, "enrol_machine", lambda _, directory, *__, **___: done.append(directory)
    )
    monkeypatch.setattr(units, "start", lambda names, **_: done.append(names))
    members.join(units.BASE_DIRECTORY, name="d", token="cfs1.abc", start=True)
    assert done == [units.BASE_DIRECTORY, ["cfs-mount"]]


def test_a_member_is_readmitted(monkeypatch, capsys):
    requests = []
    monkeypatch.setattr(members, "call_admin", lambda _directory, *what: requests.append(what))
    members.readmit(Path("/admin"), name="b", role="client", as_json=True)
    assert requests == [(Readmit(name="b", role="client"),)]
    offers.check_answers("cfs node readmit", capsys.readouterr().out)
