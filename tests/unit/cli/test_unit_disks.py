"""A disk that the systemd units cannot use is refused, with the cause."""

import os
import re
from pathlib import Path

import pytest

from cfs.cli import handover, unit_disks, units
from cfs.core.api.store import DiskStat, StoreStat, WarningCode
from cfs.core.errors import CfsError, Refused
from tests.unit.cli.places import create, mount, rights, tmp_path

__all__ = ["mount", "tmp_path"]
TOP = Path(__file__).parents[3]
pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def properties(monkeypatch):
    """The properties of the units that differ from the shipped ones."""
    changed = {}
    monkeypatch.setattr(units, "property_of", lambda _unit, name: changed.get(name, ""))
    monkeypatch.setattr(handover, "USER", "nobody")
    return changed


@pytest.mark.parametrize("unit", ["cfs-meta", "cfs-storage"])
def test_the_known_sandbox_is_that_of_the_units(unit):
    text = (TOP / f"packaging/systemd/{unit}.service").read_text()
    limits = re.findall(
        r"^(ProtectHome|ProtectSystem|PrivateTmp|\w+Paths)=(.*)", text, re.MULTILINE
    )
    assert dict(limits) == {
        "ProtectHome": "read-only",
        "ProtectSystem": "full",
        "PrivateTmp": "yes",
    }
    assert dict(limits).keys() == unit_disks.SANDBOX.keys()


@pytest.mark.parametrize(
    ("disk", "setting"),
    [
        ("/home/a/disk", "ProtectHome"),
        ("/usr/local/a", "ProtectSystem"),
        ("/var/tmp/a", "PrivateTmp"),
    ],
)
def test_a_disk_outside_the_sandbox_is_refused_unless_a_drop_in_allows_it(
    properties, disk, setting
):
    unit_disks.require_usable([Path("/srv/absent"), Path("/homes/absent")])
    with pytest.raises(Refused, match=f"cfs-storage cannot use the disk {disk}.*{setting}"):
        unit_disks.require_usable([Path(disk)])
    properties["ReadWritePaths"] = f"/srv -{Path(disk).parent}"
    if setting != "PrivateTmp":
        unit_disks.require_usable([Path(disk)])
    properties.clear()
    properties[setting] = "no"
    unit_disks.require_usable([Path(disk)])


def test_a_link_does_not_hide_where_a_disk_is(properties, tmp_path):
    properties["PrivateTmp"] = "no"
    (tmp_path / "link").symlink_to("/home/absent")
    with pytest.raises(Refused, match="may not write to /home"):
        unit_disks.require_usable([tmp_path / "link"])


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("owner", "belongs to user 1234, so the user nobody cannot write to it"),
        ("parent", "is private; allow search access"),
        ("index", "index exists already"),
        ("read-only", "the file system is read-only"),
        ("ramfs", "cannot punch holes"),
    ],
)
def test_an_unusable_disk_is_refused_with_its_cause(properties, tmp_path, mount, fault, cause):
    properties["PrivateTmp"] = "no"
    disk = tmp_path / "srv/a"
    create(tmp_path, ["srv/other", "srv/a/probe"])
    before = rights(tmp_path)
    unit_disks.require_usable([disk])
    assert (rights(tmp_path), (disk / "probe").read_text()) == (before, "srv/a/probe")
    {
        "owner": lambda: os.chown(disk, 1234, 1234),
        "parent": lambda: disk.parent.chmod(0o700),
        "index": lambda: create(disk, ["index/data.mdb"]),
        "read-only": lambda: mount("-t", "tmpfs", "-o", "ro", "tmpfs", disk),
        "ramfs": lambda: mount("-t", "ramfs", "ramfs", disk),
    }[fault]()
    with pytest.raises(Refused, match=cause):
        unit_disks.require_usable([disk])


def test_a_disk_that_the_running_node_does_not_use_is_reported_in_its_words():
    used = DiskStat(
        name="/srv/a", disk_id=b"a", device="", size=1, free=1, reserve=0, usable=True, stored=0
    )
    warnings = ("disk /srv/a is full", "disk /srv/bb cannot be opened (Permission denied)")
    codes = (WarningCode("/srv/a", "full"), WarningCode("/srv/bb"))
    stat = StoreStat(disks=(used,), warnings=warnings, warning_codes=codes)
    unit_disks.require_open([Path("/srv/a"), Path("/srv/b")], stat)
    with pytest.raises(Refused, match=r"cannot use --disk /srv/bb: .*Permission denied"):
        unit_disks.require_open([Path("/srv/a"), Path("/srv/bb")], stat)


def test_a_failed_start_names_the_cause_that_the_node_has_recorded(
    properties, tmp_path, monkeypatch
):
    properties["LoadState"] = "loaded"
    monkeypatch.setattr(units, "BASE_DIRECTORY", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "systemctl").symlink_to("/bin/false")
    (tmp_path / "storage").mkdir()
    (tmp_path / "storage/run.pid").write_text("1 0.5\nended no disk could be opened\n")
    with pytest.raises(CfsError, match="; cfs-storage: no disk could be opened; systemd keeps"):
        units.start(["cfs-storage", "cfs-mount"])
