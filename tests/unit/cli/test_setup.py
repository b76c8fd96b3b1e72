"""`cfs setup` and `cfs up --disks-in` check their disks before they create anything."""

import os
from contextlib import closing
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace

from cfs.cli import unit_disks, units, up_disks, waiting
from cfs.cli.commands import members, setup
from cfs.cli.commands.readdress import readdress
from cfs.core.api.cluster import Profile
from cfs.core.errors import CfsError
from cfs.fs.disk import media
from cfs.fs.disk.real import RealDirectory
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.meta.mirror.directory import RealMirrorDirectory
from cfs.fs.node.configuration import (
    Configuration,
    ConfigurationError,
    StorageSection,
    write_configuration,
)
from cfs.fs.store import identity
from cfs.net.system import SystemEntropy


class Started(Exception):
    pass


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs `cfs setup` up to systemd. A disk's first letter is its drive."""

    def start(*_units, **_options):
        raise Started

    def run(*names, host="localhost", **options):
        for name in names:
            (tmp_path / name).mkdir(exist_ok=True)
        setup.setup(host=host, disks=[tmp_path / name for name in names], **options)

    (tmp_path / "system").mkdir()
    monkeypatch.setattr(units, "BASE_DIRECTORY", tmp_path / "system")
    monkeypatch.setattr(units, "start", start)
    monkeypatch.setattr(units, "property_of", lambda _unit, _name: "no")
    monkeypatch.setattr(unit_disks, "_require_transferable", lambda *_: None)
    monkeypatch.setattr(os, "geteuid", int)
    monkeypatch.setattr(media, "hardware_of", lambda p: media.Hardware(frozenset(p.name[0]), "ssd"))
    return run


@pytest.mark.parametrize(
    ("disks", "options", "message"),
    [
        (("a", "srv"), {}, "srv is on the system disk"),
        (("a1", "a2"), {}, "one device cannot survive a failure"),
        (("a", "b", "a"), {}, "is given twice"),
        (("a", "b"), {"profile": "2+1"}, "needs 3 disks on separate devices"),
        (("a", "b"), {"host": "192.0.2.1"}, "is not this machine"),
        (("a", "used"), {}, "no mirror of its metadata: if .* other machines, run cfs node join"),
        (
            ("used", "mirror"),
            {},
            "run 'cfs node restore-meta --dir .*meta --master-key FILE --disk",
        ),
    ],
)
def test_an_unsafe_layout_creates_nothing(run, tmp_path, disks, options, message):
    ids = {"cluster_id": bytes(16), "node_id": 2}
    for name in ("used", "mirror"):
        with closing(RealDirectory(tmp_path / name)) as disk:
            identity.identify(disk, name="", entropy=SystemEntropy(), **ids)
    RealMirrorDirectory(tmp_path / "mirror").open(f"1-{0:016}.current", create=True).close()
    with pytest.raises(CfsError, match=message):
        run(*disks, **options)
    assert list(units.BASE_DIRECTORY.iterdir()) == []


def test_another_programs_volume_is_refused_only_if_it_is_named_like_one_of_cfs(run, tmp_path):
    (tmp_path / "a").mkdir()
    (foreign := tmp_path / "a/20240101.volume").write_text("mine")
    with pytest.raises(CfsError, match=r"20240101\.volume is named like .* rename it"):
        run("a", "b")
    foreign = foreign.rename(tmp_path / "a/1.volume")
    with pytest.raises(Started):
        run("a", "b")
    assert foreign.read_text() == "mine"


def test_a_disk_that_the_units_cannot_use_creates_nothing(run, tmp_path, monkeypatch):
    monkeypatch.setattr(units, "property_of", lambda _unit, _name: "")
    monkeypatch.setitem(unit_disks.SANDBOX, "PrivateTmp", ("hides", (str(tmp_path),)))
    with pytest.raises(CfsError, match="cfs-storage cannot use the disk"):
        run("a", "b")
    assert list(units.BASE_DIRECTORY.iterdir()) == []


@pytest.mark.parametrize(
    ("disks", "options", "profile"),
    [
        (("a", "b1", "b2"), {}, Profile(1, 1)),
        ("abcdef", {}, Profile(4, 2)),
        (("a", "srv"), {"profile": "1+1"}, Profile(1, 1)),
    ],
)
def test_the_profile_follows_the_devices_unless_it_is_chosen(run, disks, options, profile):
    with pytest.raises(Started):
        run(*disks, **options)
    assert NodeDirectory(units.BASE_DIRECTORY / "meta").load_map().profile == profile


def test_another_host_is_refused_before_the_node_starts_unless_it_was_readdressed(run):
    with pytest.raises(Started):
        run("a", "b")
    with pytest.raises(CfsError, match=r"set up with --host localhost.*readdress localhost=127"):
        run("a", "b", host="127.0.0.2")
    readdress(["localhost=127.0.0.2"], units.BASE_DIRECTORY)
    with pytest.raises(Started):
        run("a", "b", host="127.0.0.2")


def test_a_new_administrator_waits_until_the_node_has_announced_its_address(run, monkeypatch):
    with pytest.raises(Started):
        run("a", "b")
    meta = NodeDirectory(units.BASE_DIRECTORY / "meta")
    old = meta.load_map()
    new = replace(old, nodes=tuple(replace(node, host="127.0.0.2") for node in old.nodes))
    readdress(["localhost=127.0.0.2"], meta.path)
    maps = [old, old, new]
    monkeypatch.setattr(members, "fetch", lambda _path: SimpleNamespace(map=maps.pop(0)))
    monkeypatch.setattr(waiting, "PAUSE_S", 0)
    monkeypatch.setattr(members, "call_root", mock.Mock(side_effect=Started))
    with pytest.raises(Started):
        members.create_admin(meta.path, meta.path.with_name("second"), "second")
    assert maps == []


def test_the_console_gets_the_name_of_the_host_unless_the_operator_overrides_it(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(units, "DROP_INS", tmp_path)
    for host in ("192.0.2.1", "nas.example", "fe80::1%eth0"):
        setup._name_console(host)
    (drop_in,) = tmp_path.glob("cfs-console.service.d/*")
    assert '"OPTIONS=--listen :7480 --domain nas.example"' in drop_in.read_text()
    assert drop_in.name < "override.conf"


def test_later_starts_add_new_disks_and_tolerate_failed_ones(tmp_path, monkeypatch):
    parent, storage, added = tmp_path / "disks", tmp_path / "storage1", []
    for path in (storage, *(parent / name for name in ("a", "c", "lost+found"))):
        path.mkdir(parents=True)
    monkeypatch.setattr(up_disks, "add_disk", lambda _node, disk: added.append(disk))
    assert up_disks.found_in(parent, storage) == [parent / "a", parent / "c"]
    assert added == []
    old = (parent / "a", parent / "b")
    write_configuration(storage, Configuration(storage=StorageSection(disks=tuple(map(str, old)))))
    up_disks.found_in(parent, storage)
    assert added == [parent / "c"]
    assert up_disks.deal(tmp_path, old, 1) == {"storage1": old}
    with pytest.raises(ConfigurationError, match="add it with cfs node add-disk"):
        up_disks.deal(tmp_path, [parent / "c"], 1)
