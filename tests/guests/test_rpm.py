"""The RPM under real rpm and systemd. The guest is Debian, because no RHEL is available."""

import pytest

from tests.guests.guest import guests
from tests.guests.software import build_dist
from tests.guests.test_machines import wait_for_health
from tests.guests.test_units import INIT, JOIN, UNITS
from tests.system.cluster import run, until
from tests.unit import signing

pytestmark = pytest.mark.acceptance

NEW = "99.0.0"
AUTHORITIES = "/etc/pki/tls/certs/ca-bundle.crt"
"""Where RHEL keeps the certificate authorities."""
SYSTEM = """
Name: system
Version: 1
Release: 1
Summary: Tells rpm about the programs and libraries that dpkg has installed
License: none
Provides: /bin/sh, coreutils, diffutils, findutils, fuse3, tar
Provides: libc.so.6(GLIBC_2.34)(64bit), libgcc_s.so.1()(64bit), libstdc++.so.6()(64bit)
%description
%files
"""
AS_THE_AGENT = f"""
from pathlib import Path
from cfs.fs.upgrade.packages import Packages
packages = Packages(Path("/root/download"))
old = packages.current()
packages.stage("{NEW}", "/srv/release", 300)
packages.select("{NEW}", fallback=old)
packages.install("{NEW}")
packages.install("{NEW}")
packages.clean_up()
"""


def test_both_packages_have_the_same_files(dist, deb):
    def normal(names):
        moved = {"/lib/": "/usr/lib/", "/sbin/": "/usr/sbin/"}
        for name in names:
            yield next(
                (new + name[len(old) :] for old, new in moved.items() if name.startswith(old)), name
            )

    listed = run(
        "rpm", "-qp", "--qf=[%{FILEMODES:perms} %{FILENAMES}\n]", *dist.glob("*.rpm")
    ).stdout
    in_rpm = {line.split(" ", 1)[1] for line in listed.splitlines() if line[0] != "d"}
    listed = run("sh", "-ec", f"dpkg-deb --fsys-tarfile {deb} | tar -t").stdout
    in_deb = set(normal(line[1:] for line in listed.splitlines() if not line.endswith("/")))
    assert {name.rpartition("/")[2] for name in in_deb - in_rpm} == {
        "_cfs",
        "cfs",
        "changelog.gz",
        "copyright",
    }
    assert {name.rpartition("/")[2] for name in in_rpm - in_deb} == {
        "_cfs",
        "LICENSE",
        "installed-by-rpm",
    }


def test_install_upgrade_downgrade_and_removal_keep_services_and_data(dist, tmp_path):
    [package] = dist.glob("*.rpm")
    version = package.name.split("-")[1]
    release, key = build_dist(tmp_path / "new", "--only=rpm", "--version", NEW), signing.new_key()
    signing.sign_directory(release, key)
    with guests(tmp_path / "guests", "a", packages=("rpm",)) as (guest,):
        guest.write("/root/old.rpm", package.read_bytes())
        assert "fuse3 is needed" in guest.run("rpm -i /root/old.rpm", check=False).stderr
        guest.write("/root/system.spec", SYSTEM)
        guest.run(
            "rpmbuild -bb --define '_rpmdir /root' /root/system.spec; rpm -i /root/*/system-*"
        )
        guest.run("rpm -i /root/old.rpm; rpm --verify cfs; id cfs; test -x /sbin/umount.fuse.cfs")
        assert not guest.succeeds("pgrep -x cfs")
        guest.run("rm -rf /usr/lib/ssl")
        guest.write(AUTHORITIES, "")
        guest.run(INIT)
        guest.run(JOIN)
        until(lambda: guest.succeeds("mountpoint /cfs"), seconds=120, what="a mount")
        guest.run("head -c 2M /dev/urandom | tee /root/data >/cfs/data; sync /cfs/data")
        before = [guest.show(unit, "MainPID") for unit in UNITS.split()]
        assert f"SSL_CERT_FILE={AUTHORITIES}" in guest.output(f"cat /proc/{before[0]}/environ")

        guest.write("/etc/cfs/release.pub", signing.public_pem(key))
        for file in release.iterdir():
            guest.write(f"/srv/release/{file.name}", file.read_bytes())
        guest.run("/opt/cfs/current/bin/python -", stdin=AS_THE_AGENT, timeout=900)
        assert guest.output("cfs --version; rpm -q --qf %{VERSION} cfs") == f"cfs {NEW}\n{NEW}"
        assert guest.output("readlink /opt/cfs/previous") == version
        assert guest.output("ls -A /opt/cfs").split() == [
            version,
            NEW,
            "bin",
            "current",
            "previous",
        ]
        assert [guest.show(unit, "MainPID") for unit in UNITS.split()] == before
        guest.run("systemctl restart cfs-meta cfs-storage cfs-gateway")
        wait_for_health(guest)
        guest.run("cfs remount /cfs; cmp /root/data /cfs/data")

        guest.run("rpm -U --oldpackage /root/old.rpm; diff -r /usr/lib/cfs /opt/cfs/current/")
        assert guest.output("cfs --version; readlink /opt/cfs/previous") == f"cfs {version}\n{NEW}"

        guest.run("cp /cfs/data /cfs/unsynced; rpm -e cfs")
        assert not guest.succeeds("pgrep -x cfs || test -e /opt/cfs -o -e /usr/lib/cfs")
        assert guest.output("find /etc/systemd -name 'cfs-*'") == ""
        guest.run("rpm -i /root/old.rpm")
        guest.run(
            f"systemctl start {UNITS}; cmp /root/data /cfs/data; cmp /root/data /cfs/unsynced"
        )
