"""The single file and the Debian package, on machines without a compiler."""

import pytest

from tests.guests.guest import HOST_PACKAGES, guests
from tests.guests.software import build_package, build_wheel, install
from tests.guests.test_machines import PREVIOUS_RELEASE, init_previous_release, wait_for_health
from tests.guests.test_units import JOIN, UNITS
from tests.system.cluster import until

pytestmark = pytest.mark.acceptance

UP = "cd /srv; cfs up --meta 1 --storage 3 --shards 1 --groups 16"
AS_ANN = "runuser -u ann --"


@pytest.fixture
def guest(tmp_path):
    with guests(tmp_path / "guests", "a") as (machine,):
        yield machine


def test_the_single_file_runs_a_cluster_without_python_or_a_compiler(guest, dist):
    guest.run("dpkg-query -Wf '${Package} ' '*python3*' | xargs dpkg --force-unsafe-io --purge")
    guest.run(f"umount {HOST_PACKAGES}; mount -t tmpfs -o noexec tmpfs /tmp; useradd -m ann")
    assert guest.output("find /usr/bin -name 'python*' -o -name '*gcc*' -o -name cc") == ""
    content = next(dist.glob("cfs-linux-*")).read_bytes()
    guest.write("/usr/local/bin/cfs", content)
    guest.write("/usr/local/bin/truncated", content[:100_000])
    guest.run("chmod 755 /usr/local/bin/*")

    for line, message in {
        "truncated": "could not be unpacked",
        "CFS_UNPACK_DIR=/tmp/cfs cfs": "/tmp/cfs is mounted noexec; set CFS_UNPACK_DIR",
        "CFS_UNPACK_DIR=/var/tmp cfs": "writable by another user",
        "CFS_UNPACK_DIR=/home/ann cfs": "writable by another user",
    }.items():
        done = guest.run(f"{line} --version", check=False)
        assert done.returncode == 3, done.stderr
        assert message in done.stderr
    first_run = f"{AS_ANN} env CFS_UNPACK_DIR='/home/ann/a b' PYTHONHOME=/none cfs --version"
    assert guest.output(f"{first_run} & {first_run}; wait $!").count("cfs ") == 2
    assert len(guest.output("ls -A '/home/ann/a b'").split()) == 1

    guest.run(UP)
    guest.run("head -c 8M /dev/urandom >/srv/data; install -d -o ann /srv/mnt/ann")
    guest.run(f"{AS_ANN} cp /srv/data /srv/mnt/ann & cp -a /etc/apt /srv/mnt; wait $!")
    guest.run("cfs sync /srv/mnt")
    libraries = guest.output("cat /proc/$(pgrep -o -x cfs)/maps").split()
    assert {"/unpacked/" in path for path in libraries if "libssl" in path} == {True}
    guest.cut_power()
    guest.boot()
    guest.run(UP)
    guest.run("kill -KILL $(pgrep -o -f 'serve [s]torage')")
    guest.run("cmp /srv/data /srv/mnt/ann/data; diff -r /etc/apt /srv/mnt/apt; cd /srv; cfs down")

    guest.run("rm /root/.cache/cfs/unpacked/*/lib/packages/pyeclib.libs/libisal*")
    damaged = guest.run("cfs serve meta --dir /srv/.state/meta1", check=False)
    assert damaged.returncode == 3
    assert "pyeclib failed its self-test" in damaged.stderr


def test_the_package_replaces_a_source_installation_and_never_deletes_data(guest, deb, tmp_path):
    version = deb.name.split("_")[1]
    install(guest, build_wheel(tmp_path, PREVIOUS_RELEASE))
    init_previous_release(guest)
    guest.run(JOIN)
    until(lambda: guest.succeeds("mountpoint /cfs"), seconds=120, what="a mount")
    guest.run("head -c 2M /dev/urandom | tee /root/data >/cfs/data; sync /cfs/data")
    guest.run("systemd-run --quiet --unit=reader sh -c 'exec sleep 3600 </cfs/data'")

    def processes():
        return [guest.show(unit, "MainPID") for unit in UNITS.split()]

    before = processes()
    install(guest, deb)
    assert processes() == before
    assert guest.output("find /usr/local -type f; find /etc/systemd -name 'cfs-*' -xtype l") == ""
    guest.run("/opt/cfs/bin/cfs install-system-files; /usr/local/bin/cfs --version")
    guest.run("test -s /usr/local/share/cfs/prometheus-rules.yml; test -x /sbin/umount.fuse.cfs")
    guest.run("systemctl restart cfs-meta cfs-storage cfs-gateway")
    wait_for_health(guest)
    guest.run("cfs remount /cfs")
    guest.run(f"cmp /root/data /proc/{guest.show('reader', 'MainPID')}/fd/0; systemctl stop reader")

    guest.run("mkdir /opt/cfs/0.0.1; touch /opt/cfs/0.0.1/BUILD")
    install(guest, build_package(tmp_path, "99.0.0"))
    assert guest.output("/opt/cfs/bin/cfs --version") == "cfs 99.0.0"
    assert guest.output("readlink /opt/cfs/previous") == version
    guest.run("rm /opt/cfs/previous; dpkg-reconfigure cfs")  # now only its processes keep it
    assert guest.output("cd /opt/cfs; echo [0-9]*") == f"{version} 99.0.0"
    for pid in processes():
        assert guest.output(f"readlink /proc/{pid}/exe") == f"/opt/cfs/{version}/libexec/cfs"
    guest.reboot()
    until(lambda: guest.succeeds("mountpoint /cfs"), seconds=120, what="a mount")

    guest.run("cp /cfs/data /cfs/unsynced; dpkg --purge cfs")
    assert not guest.succeeds("pgrep -x cfs")
    assert guest.output("find /opt/cfs -name BUILD; find /etc/systemd -name 'cfs-*'") == ""
    guest.run("/opt/cfs/bin/cfs install-system-files")  # the source installation again
    install(guest, deb)
    guest.run(f"systemctl start {UNITS}; cmp /root/data /cfs/data; cmp /root/data /cfs/unsynced")
