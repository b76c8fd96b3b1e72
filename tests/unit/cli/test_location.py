"""How a command finds its cluster when --dir is omitted."""

import os
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from cfs.cli import location
from cfs.cli.commands.cluster import create, write_configuration
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.node import discovery
from cfs.fs.node.configuration import Configuration
from cfs.fs.node.daemons import Daemon
from cfs.fs.node.quantity import ConfigurationError


class Identities:
    """Creates stub credential directories that state only a member's role and cluster."""

    def make(self, directory, role, cluster=b"c"):
        node_directory = NodeDirectory(Path(directory))
        node_directory.identity_path.mkdir(parents=True)
        write_configuration(node_directory.path, Configuration())
        node_directory.write_identity(
            Membership(node_id=0, name="n", role=role, cluster_id=cluster), self
        )
        return node_directory.path

    def files(self):
        """Stand in for `Identity.files`, because these tests need no key or certificate."""
        return {}


@pytest.fixture
def identities(tmp_path, monkeypatch):
    """Isolate the cluster search from this machine, in a fresh working directory."""
    here = tmp_path / "here"
    here.mkdir()
    monkeypatch.chdir(here)
    monkeypatch.delenv(discovery.VARIABLE, raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(discovery, "MACHINE", (tmp_path / "etc", tmp_path / "lib"))
    return Identities()


@pytest.fixture
def resolve():
    """Return a function that resolves --dir for the given command-line arguments."""
    app = typer.Typer()

    @app.command()
    def show(
        path: str = "", on: str = "", directory: location.Administrator = location.ADMIN
    ) -> None:
        typer.echo(f"{path}{directory}")

    def invoke(*words):
        done = CliRunner().invoke(app, words)
        if done.exception is not None:
            raise done.exception
        return Path(done.output.rstrip("\n"))

    return invoke


def test_locations_are_searched_in_order_of_precedence(identities, resolve, tmp_path, monkeypatch):
    identities.make(tmp_path / "lib/meta", "meta")
    assert identities.make(tmp_path / "lib/admin", "admin") == resolve()
    assert identities.make(tmp_path / "etc", "admin") == resolve()
    named = identities.make(tmp_path / "far/state/admin", "admin")
    discovery.remember(named.parent)
    assert resolve() == named
    identities.make(".state/admin", "admin")
    assert resolve() == location.ADMIN
    variable = identities.make(tmp_path / "x/admin", "admin")
    monkeypatch.setenv(discovery.VARIABLE, str(variable.parent))
    assert resolve() == variable
    monkeypatch.setenv(discovery.VARIABLE, str(variable))
    assert resolve() == variable
    assert resolve("--dir", str(named)) == named
    assert resolve("--state", str(named.parent)) == named


def test_the_state_of_cfs_up_is_found_only_at_and_below_its_working_directory(
    identities, resolve, tmp_path
):
    named = identities.make(tmp_path / "far/state/admin", "admin")
    discovery.remember(named.parent)
    below = Path("a/b")
    below.mkdir(parents=True)
    os.chdir(below)
    assert resolve() == named
    os.chdir(tmp_path)
    with pytest.raises(ConfigurationError) as refused:
        resolve()
    for place in (".state", tmp_path / "etc", tmp_path / "lib"):
        assert str(place) in str(refused.value)


def test_a_mount_selects_its_own_cluster_without_fallback(
    identities, resolve, tmp_path, monkeypatch
):
    point = tmp_path / "mounted here"
    (point / "in").mkdir(parents=True)
    client = identities.make(tmp_path / "s/client", "client", b"mine")
    table = tmp_path / "mountinfo"
    escaped = str(point).replace(" ", "\\040")
    table.write_text(
        f"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:50 / {escaped} rw - fuse.cfs cfs:local rw\n"
    )
    monkeypatch.setattr(discovery, "MOUNTS", table)
    serving = Daemon(pid=1, mountpoint=str(point), directory=client, arguments=[])
    monkeypatch.setattr(discovery, "daemons", lambda at: [serving] if at == point else [])
    identities.make(".state/admin", "admin", b"other")
    identities.make(tmp_path / "etc/admin", "admin", b"other")
    with pytest.raises(ConfigurationError, match="cluster of the mount"):
        resolve("--path", str(point / "in"))
    mine = identities.make(tmp_path / "lib/admin", "admin", b"mine")
    assert resolve("--path", str(point / "in")) == Path(f"{point / 'in'}{mine}")
    os.chdir(point / "in")
    assert resolve() == mine
    beside = identities.make(tmp_path / "s/admin", "admin", b"mine")
    assert resolve() == beside


def test_the_search_enters_no_mount_of_cfs_because_it_may_hang(identities, tmp_path, monkeypatch):
    place, table = tmp_path / "s", tmp_path / "mountinfo"
    kinds = {"disk": "ext4", "frozen": "fuse.cfs", "other/admin": "fuse.cfs"}
    for name in (*kinds, "frozen/admin", "frozen/inner", "plain/admin"):
        identities.make(place / name, "admin")
    (place / "link").symlink_to("frozen/inner")
    (place / "harmless").symlink_to("disk")
    table.write_text(
        "".join(f"2 1 0:50 / {place / name} rw - {kind} x rw\n" for name, kind in kinds.items())
    )
    monkeypatch.setattr(discovery, "MOUNTS", table)

    def found(at):
        return [str(one.directory.relative_to(at)) for one in discovery.identities(at)]

    assert found(place) == ["disk", "harmless", "plain/admin"]
    assert found(place / "frozen") == [".", "admin", "inner"]


def test_a_command_with_the_on_option_needs_no_identity(identities, resolve):
    assert resolve("--on", "/a/mount") == location.ADMIN


def test_ambiguous_identities_are_listed_instead_of_guessed(identities, resolve, tmp_path):
    for name in ("one", "two"):
        identities.make(tmp_path / "lib" / name, "admin")
    with pytest.raises(ConfigurationError, match=r"several identities: .*/one, .*/two; choose"):
        resolve()


def test_a_new_cluster_is_found(identities, resolve, tmp_path):
    create(
        directory=tmp_path / "lib/meta",
        host="127.0.0.1",
        port=7001,
        admin=None,
        name="c",
        node="m",
        domain="",
        profile="2+1",
        shards=1,
        groups=1,
        log_file="",
    )
    assert resolve() == tmp_path / "lib/meta/admin"


def test_a_member_without_admin_rights_is_advised_to_join_as_an_administrator(
    identities, resolve, tmp_path
):
    with pytest.raises(ConfigurationError, match=r"create a cluster with 'cfs up'.*'cfs setup'"):
        resolve()
    identities.make(tmp_path / "lib/client", "client")
    with pytest.raises(ConfigurationError, match=r"cfs node token --role admin.*recover-admin"):
        resolve()


def test_a_directory_that_the_caller_cannot_read_is_skipped(
    identities, resolve, tmp_path, monkeypatch
):
    """Tests the search for cluster credentials when one directory is unreadable.

    Permission errors are injected, because root can read everything.
    """
    closed = identities.make(".state/admin", "admin")
    mine = identities.make(tmp_path / "etc/admin", "admin")
    access, read_bytes = os.access, Path.read_bytes

    def read_unless_closed(path):
        if closed in path.parents:
            raise PermissionError(13, "Permission denied", str(path))
        return read_bytes(path)

    monkeypatch.setattr(
        os, "access", lambda path, mode: Path(path) != closed and access(path, mode)
    )
    monkeypatch.setattr(Path, "read_bytes", read_unless_closed)
    assert resolve() == mine
    assert resolve("--on", "somewhere") == location.ADMIN
    with pytest.raises(SystemExit) as refused:
        resolve("--dir", str(closed))
    assert refused.value.code == 2


def test_an_excluded_cluster_is_reached_only_by_naming_it(
    identities, resolve, tmp_path, monkeypatch
):
    excluded = identities.make(".state/admin", "admin", b"\xab")
    monkeypatch.setenv(discovery.EXCLUDE_VARIABLE, "00,AB")
    with pytest.raises(ConfigurationError, match=discovery.EXCLUDE_VARIABLE):
        resolve()
    assert resolve("--on", "somewhere") != excluded
    assert identities.make(tmp_path / "lib/admin", "admin", b"other") == resolve()
    assert resolve("--dir", ".state") == excluded
    monkeypatch.setenv(discovery.VARIABLE, ".state")
    assert resolve() == excluded


@pytest.mark.parametrize("kind", [location.ExistingState, location.UpState])
def test_up_and_down_leave_an_excluded_cluster_alone_unless_it_is_named(
    identities, monkeypatch, kind
):
    app = typer.Typer()

    @app.command()
    def show(state: kind = discovery.STATE) -> None:
        typer.echo(state)

    identities.make(".state/admin", "admin", b"\xab")
    assert CliRunner().invoke(app).output == ".state\n"
    monkeypatch.setenv(discovery.EXCLUDE_VARIABLE, "ab")
    assert isinstance(CliRunner().invoke(app).exception, ConfigurationError)
    assert CliRunner().invoke(app, ["--state", ".state"]).output == ".state\n"
