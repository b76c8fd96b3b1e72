"""Which cluster a command is about, when nobody says."""

import os
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from cfs.cli import location
from cfs.cli.commands.cluster import make, write_configuration
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.node.configuration import Configuration
from cfs.fs.node.daemons import Daemon
from cfs.fs.node.quantity import ConfigurationError


class Identities:
    """Directories with a member's record only: all that is looked at."""

    def make(self, directory, role, cluster=b"c"):
        home = NodeDirectory(Path(directory))
        home.identity_path.mkdir(parents=True)
        write_configuration(home.path, Configuration())
        home.write_identity(Membership(node_id=0, name="n", role=role, cluster_id=cluster), self)
        return home.path

    def save(self, path):
        """As `Identity`, which `write_identity` saves."""


@pytest.fixture
def made(tmp_path, monkeypatch):
    """Nothing of this machine or user; the present directory is `here`."""
    here = tmp_path / "here"
    here.mkdir()
    monkeypatch.chdir(here)
    monkeypatch.delenv(location.VARIABLE, raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(location, "MACHINE", (tmp_path / "etc", tmp_path / "lib"))
    return Identities()


@pytest.fixture
def asked():
    """The directory that a command gets for its words."""
    app = typer.Typer()

    @app.command()
    def show(
        path: str = "", on: str = "", directory: location.Administrator = location.ADMIN
    ) -> None:
        typer.echo(f"{path}{directory}")

    def ask(*words):
        done = CliRunner().invoke(app, words)
        if done.exception is not None:
            raise done.exception
        return Path(done.output.rstrip("\n"))

    return ask


def test_the_first_place_that_says_anything_decides(made, asked, tmp_path, monkeypatch):
    made.make(tmp_path / "lib/meta", "meta")
    assert made.make(tmp_path / "lib/admin", "admin") == asked()
    assert made.make(tmp_path / "etc", "admin") == asked()
    named = made.make(tmp_path / "far/state/admin", "admin")
    location.remember(named.parent)
    assert asked() == named
    made.make(".state/admin", "admin")
    assert asked() == location.ADMIN
    variable = made.make(tmp_path / "x/admin", "admin")
    monkeypatch.setenv(location.VARIABLE, str(variable.parent))
    assert asked() == variable
    monkeypatch.setenv(location.VARIABLE, str(variable))
    assert asked() == variable
    assert asked("--dir", str(named)) == named
    assert asked("--state", str(named.parent)) == named


def test_what_cfs_up_made_is_known_here_and_below_but_not_elsewhere(made, asked, tmp_path):
    named = made.make(tmp_path / "far/state/admin", "admin")
    location.remember(named.parent)
    below = Path("a/b")
    below.mkdir(parents=True)
    os.chdir(below)
    assert asked() == named
    os.chdir(tmp_path)
    with pytest.raises(ConfigurationError) as refused:
        asked()
    for place in (".state", tmp_path / "etc", tmp_path / "lib"):
        assert str(place) in str(refused.value)


def test_a_mount_tells_its_cluster_and_no_other_will_do(made, asked, tmp_path, monkeypatch):
    point = tmp_path / "mounted here"
    (point / "in").mkdir(parents=True)
    client = made.make(tmp_path / "s/client", "client", b"mine")
    table = tmp_path / "mountinfo"
    escaped = str(point).replace(" ", "\\040")
    table.write_text(
        f"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:50 / {escaped} rw - fuse.cfs cfs:local rw\n"
    )
    monkeypatch.setattr(location, "MOUNTS", table)
    serving = Daemon(pid=1, mountpoint=str(point), directory=client, arguments=[])
    monkeypatch.setattr(location, "daemons", lambda at: [serving] if at == point else [])
    made.make(".state/admin", "admin", b"other")
    made.make(tmp_path / "etc/admin", "admin", b"other")
    with pytest.raises(ConfigurationError, match="cluster of the mount"):
        asked("--path", str(point / "in"))
    mine = made.make(tmp_path / "lib/admin", "admin", b"mine")
    assert asked("--path", str(point / "in")) == Path(f"{point / 'in'}{mine}")
    os.chdir(point / "in")
    assert asked() == mine
    beside = made.make(tmp_path / "s/admin", "admin", b"mine")
    assert asked() == beside


def test_a_command_that_needs_none_does_not_look_for_one(made, asked):
    assert asked("--on", "/a/mount") == location.ADMIN


def test_several_are_named_and_not_guessed(made, asked, tmp_path):
    for name in ("one", "two"):
        made.make(tmp_path / "lib" / name, "admin")
    with pytest.raises(ConfigurationError, match=r"holds several: .*/one, .*/two; say which"):
        asked()


def test_a_new_cluster_is_found(made, asked, tmp_path):
    make(
        directory=tmp_path / "lib/meta", host="127.0.0.1", port=7001, admin=None, name="c",
        node="m", domain="", profile="2+1", shards=1, groups=1, log_file="",
    )  # fmt: skip
    assert asked() == tmp_path / "lib/meta/admin"


def test_who_is_a_member_already_is_told_to_join_as_an_administrator(made, asked, tmp_path):
    with pytest.raises(ConfigurationError, match="make a cluster with 'cfs up'"):
        asked()
    made.make(tmp_path / "lib/client", "client")
    with pytest.raises(ConfigurationError, match="cfs node token --role admin"):
        asked()


def test_a_directory_that_the_caller_cannot_read_is_skipped(made, asked, tmp_path, monkeypatch):
    """Root may read everything, so the refusals that another user meets are put in."""
    closed = made.make(".state/admin", "admin")
    mine = made.make(tmp_path / "etc/admin", "admin")
    access, read_bytes = os.access, Path.read_bytes

    def read_unless_closed(path):
        if closed in path.parents:
            raise PermissionError(13, "Permission denied", str(path))
        return read_bytes(path)

    monkeypatch.setattr(
        os, "access", lambda path, mode: Path(path) != closed and access(path, mode)
    )
    monkeypatch.setattr(Path, "read_bytes", read_unless_closed)
    assert asked() == mine
    assert asked("--on", "somewhere") == location.ADMIN
    with pytest.raises(SystemExit) as refused:
        asked("--dir", str(closed))
    assert refused.value.code == 2


def test_an_excluded_cluster_is_reached_only_by_naming_it(made, asked, tmp_path, monkeypatch):
    excluded = made.make(".state/admin", "admin", b"\xab")
    monkeypatch.setenv(location.EXCLUDE_VARIABLE, "00,AB")
    with pytest.raises(ConfigurationError, match=location.EXCLUDE_VARIABLE):
        asked()
    assert asked("--on", "somewhere") != excluded
    assert made.make(tmp_path / "lib/admin", "admin", b"other") == asked()
    assert asked("--dir", ".state") == excluded
    monkeypatch.setenv(location.VARIABLE, ".state")
    assert asked() == excluded


@pytest.mark.parametrize("kind", [location.MadeHere, location.MakeHere])
def test_up_and_down_leave_an_excluded_cluster_alone_unless_it_is_named(made, monkeypatch, kind):
    app = typer.Typer()

    @app.command()
    def show(state: kind = location.STATE) -> None:
        typer.echo(state)

    made.make(".state/admin", "admin", b"\xab")
    assert CliRunner().invoke(app).output == ".state\n"
    monkeypatch.setenv(location.EXCLUDE_VARIABLE, "ab")
    assert isinstance(CliRunner().invoke(app).exception, ConfigurationError)
    assert CliRunner().invoke(app, ["--state", ".state"]).output == ".state\n"
