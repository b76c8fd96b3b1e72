"""Follows docs/one-machine.md under real systemd: install, lose the system disk, and grow.

A second cluster, from the Debian package, goes on through the pages that a new user needs next.
A third one begins with the package of the previous release, and follows docs/upgrade.md.
"""

import json
import re
import shutil

import pytest

from cfs.core import levels
from tests.chaos.wires import sh
from tests.guests import test_canary as canary
from tests.guests import test_canary_from_release as releases
from tests.guests.guest import HOST_PACKAGES, guests
from tests.guests.software import build_package, build_wheel, install, released_package
from tests.guests.test_machines import wait_for_health
from tests.system.cluster import until
from tests.system.runbook import DOCS, compare, examples_in
from tests.system.test_guide import lines_of
from tests.upgrade.software import PREVIOUS

pytestmark = pytest.mark.acceptance

PAGE = DOCS / "one-machine.md"
UNITS = "cfs-meta cfs-storage cfs-mount cfs-gateway cfs-console"
PACKAGES = (
    "acl",
    "libnfs-utils",
    "libnss-wrapper",
    "rclone",
    "samba",
    "samba-vfs-modules",
    "smbclient",
)
PASSWORD = "secret"
CLIENT = """
import boto3, ssl, sys, urllib.request
s3 = boto3.client("s3", endpoint_url=sys.argv[1], aws_access_key_id=sys.argv[2],
                  aws_secret_access_key=sys.argv[3], region_name="us-east-1")
if sys.argv[4] == "put":
    s3.create_bucket(Bucket="photos")
    s3.put_object(Bucket="photos", Key="cat", Body=b"whiskers")
assert s3.get_object(Bucket="photos", Key="cat")["Body"].read() == b"whiskers"
trust = ssl.create_default_context(cafile="/var/lib/cfs/admin/identity/ca.pem")
urllib.request.urlopen("https://a.example:7480/", context=trust)
"""
UPLOADS = """
import boto3, botocore.config, hashlib, os, sys, time
s3 = boto3.client("s3", endpoint_url=sys.argv[1], aws_access_key_id=sys.argv[2],
                  aws_secret_access_key=sys.argv[3], region_name="us-east-1",
                  config=botocore.config.Config(retries={"max_attempts": 12}))
s3.create_bucket(Bucket="uploads")
for number in range(100000):
    if os.path.exists("/run/stop-load"):
        break
    key, body = f"{number // 10}/{number}", os.urandom((1000, 300_000, 5_000_000)[number % 3])
    s3.put_object(Bucket="uploads", Key=key, Body=body)
    assert s3.get_object(Bucket="uploads", Key=key)["Body"].read() == body
    print(f"{hashlib.sha256(body).hexdigest()}  /cfs/uploads/{key}", flush=True)
    time.sleep(3)
"""


def add_disks(guest, *paths):
    """Mount file systems that outlive a power cut. The guard of the guests unmounts them."""
    guest.cut_power()
    for path in paths:
        (guest.root / path).mkdir(parents=True)
        sh("mount", "-t", "tmpfs", "-o", "size=1g,mode=755", "tmpfs", guest.root / path)
    guest.boot()


def replace_system_disk(guest):
    """Cut the power and remove CFS with its state. The user `cfs` will get another uid."""
    guest.cut_power()
    for directory in ("var/lib/cfs", "opt/cfs"):
        shutil.rmtree(guest.root / directory)
    for link in guest.root.glob("etc/systemd/system/*.wants/cfs-*"):
        link.unlink()
    guest.boot()
    guest.run("usermod --login former cfs && groupmod --new-name former cfs")


def survives(guest):
    return json.loads(guest.run("cfs status --json", check=False).stdout or "{}").get("survives")


def grow(first, others, package):
    token, join = re.findall(r"^    (cfs node (?:token|join) .*)$", PAGE.read_text(), re.MULTILINE)
    for guest in others:
        add_disks(guest, "srv/a", "srv/b")
        install(guest, package)
        named = join.replace("b --host b", f"{guest.name} --host {guest.name}")
        guest.run(named, stdin=first.output(token))
    one_of_each = {"storage_nodes": 1, "metadata_nodes": 1}
    until(lambda: survives(first) == one_of_each, seconds=900, what=lambda: survives(first))
    wait_for_health(first)


def s3_access(printed):
    """Return the address and the two keys in the output of `cfs setup`."""
    return " ".join(re.search(r"s3: +(\S+)  access key (\S+)  secret key (\S+)", printed).groups())


def test_one_machine_is_installed_loses_its_system_disk_and_grows(tmp_path):
    wheel = build_wheel(tmp_path)
    _, (_, setup), (_, save_key) = lines_of(PAGE)
    text = PAGE.read_text()
    with guests(tmp_path / "guests", "a", "b", "c") as (a, b, c):
        add_disks(a, "srv/a", "srv/b", "srv/c", "media/usb")
        install(a, wheel)
        for disk, cause in (("/mnt", "is on the system disk"), ("/var/tmp", "PrivateTmp")):
            assert cause in a.run(f"{setup} --disk {disk}", check=False).stderr
        printed = a.output(setup)
        compare(setup, re.search(r"and ends with:\n\n((?:    .*\n)+)", text)[1], printed)
        a.run(save_key)
        s3 = s3_access(printed)
        a.run("head -c 3M /dev/urandom | tee /media/usb/data >/cfs/data; sync /cfs/data")
        a.run(f"/opt/cfs/bin/python - {s3} put", stdin=CLIENT)

        replace_system_disk(a)
        install(a, wheel)
        assert "cfs node restore-meta" in a.run(setup, check=False).stderr
        ((_, restore, documented),) = examples_in(PAGE.name, "Replace the system disk")
        compare(restore, documented.replace("/srv/a,", "…,"), a.output(restore))
        printed = a.output(setup)
        assert "health ok" in printed
        assert "secret key" not in printed
        assert a.output(f"systemctl is-enabled {UNITS}").split() == ["enabled"] * 5
        a.run("cmp /media/usb/data /cfs/data")
        a.run(f"/opt/cfs/bin/python - {s3} get", stdin=CLIENT)
        assert len(list(a.root.glob("srv/*/metadata-mirror/*"))) == 2

        grow(a, (b, c), wheel)
        assert list(a.root.glob("srv/*/metadata-mirror/*")) == []
        digest = a.output("sha256sum /cfs/data")
        a.cut_power()
        assert c.output("sha256sum /cfs/data") == digest


def test_a_new_user_stores_grows_shares_replaces_a_disk_and_restores(tmp_path):
    package = build_package(tmp_path / "package")
    setup = lines_of(PAGE)[1][1].replace("a.example", "nas.example")  # not the host name
    with guests(tmp_path / "guests", "a", "b", "c", packages=PACKAGES) as (a, b, c):
        for guest in (a, b, c):
            guest.run(f"echo {a.address} nas.example >>/etc/hosts")
            guest.run("systemctl disable --now smbd nmbd")  # the image has Samba already
        add_disks(a, "srv/a", "srv/b", "srv/c")
        install(a, package)
        a.run(setup)
        open_console(a, "https://nas.example:7480/")
        upload_photos(a, b)
        grow(a, (b, c), package)
        share_folder(a, b)
        a.run(setup)  # must leave the SMB unit running
        replace_disk(a, c)
        restore_files(a, b)
        b.run("rclone check --download /photos cfs:photos")
        a.cut_power()
        b.run("rclone check --download --s3-endpoint http://c.example:9000 /photos cfs:photos")


def test_the_previous_release_is_upgraded_and_rolled_back_under_load(tmp_path):
    old_level = releases.LEVELS[releases.LATEST]
    old = (released_package(PREVIOUS[old_level]), releases.LATEST)
    new = (build_package(tmp_path / "package"), releases.NEW)
    _, (_, setup), (_, save_key) = lines_of(PAGE)
    with guests(tmp_path / "guests", "a") as (a,):
        add_disks(a, "srv/a", "srv/b", "srv/c", "media/usb")
        install(a, old[0])
        start_uploads(a, s3_access(a.output(setup)))
        a.run(save_key)
        a.write("/usr/local/bin/load", canary.LOAD)
        canary.start_loads([a])
        assert_load_goes_on(a)
        for package, version in (new, old, new):
            switch_release(a, package)
            assert {canary.running(a, unit) for unit in UNITS.split()} == {version}
            assert_load_goes_on(a)
            assert releases.level(a) == old_level
        a.run("cfs admin upgrade finish")
        assert releases.level(a) == levels.newest()
        assert_load_goes_on(a)
        a.run("cfs admin scrub --deep")
        canary.stop_and_verify_loads([a], a)
        until(lambda: a.show("uploads", "MainPID") == "0", seconds=60, what="the uploads")
        assert a.show("uploads", "Result") == "success"
        a.run("sync /cfs/load/*/log")

        replace_system_disk(a)
        a.run("dpkg --purge --force-all cfs")
        install(a, new[0])
        ((_, restore, _),) = examples_in(PAGE.name, "Replace the system disk")
        a.run(restore)
        assert "health ok" in a.output(setup)
        a.run("sha256sum --check --strict /media/usb/uploads /cfs/load/*/log")
        a.run("cfs admin fsck")


def start_uploads(guest, access):
    guest.write("/root/uploads.py", UPLOADS)
    guest.run(
        "systemd-run --quiet --unit=uploads --property=StandardOutput=file:/media/usb/uploads "
        f"env PYTHONPATH={HOST_PACKAGES} python3 /root/uploads.py {access}"
    )


def switch_release(guest, package):
    """Take the steps of a rolling upgrade, which are also those of a rollback."""
    install(guest, package)
    guest.run("cfs install-system-files; systemctl try-restart cfs-meta cfs-storage")
    wait_for_health(guest)
    guest.run("cfs remount /cfs; systemctl restart cfs-gateway cfs-console")


def assert_load_goes_on(guest):
    def uploads():
        assert guest.show("uploads", "Result") == "success", guest.output("journalctl -u uploads")
        return guest.output("cat /media/usb/uploads").count("/cfs/")

    before = uploads()
    canary.assert_progress([guest])
    until(lambda: uploads() >= before + 3, seconds=180, what="an upload of each size")
    wait_for_health(guest)


def type_example(guest, example, shown="", actual=""):
    """Run an example of the manual with one word replaced, and compare its output."""
    _, command, documented = (text.replace(shown, actual) for text in example)
    done = guest.run(command)
    compare(command, documented, done.stdout)
    return done


def smb(client, user, commands):
    return client.output(f"smbclient -U {user}%{PASSWORD} //nas.example/projects -c '{commands}'")


def open_console(admin, url):
    assert f"{url}#token=" in admin.output("cfs console")
    fetch = f"import urllib.request; urllib.request.urlopen({url!r})"
    admin.run("SSL_CERT_FILE=/var/lib/cfs/admin/identity/ca.pem python3", stdin=fetch)


def upload_photos(admin, client):
    key, bucket = examples_in("s3.md", "Give a user a key and a bucket")
    access, secret = re.findall(r"key +(\S+)", type_example(admin, key).stdout)
    type_example(admin, bucket)
    client.run("mkdir /photos; for n in $(seq 12); do head -c 1M /dev/urandom >/photos/$n; done")
    for line in re.findall(r"^    (rclone .*)$", (DOCS / "s3.md").read_text(), re.MULTILINE):
        typed = line.replace("gateway", "nas.example").replace("ACCESS", access)
        client.run(f"cd /; {typed.replace('SECRET', secret)}")


def share_folder(gateway, client):
    """Follow smb.md and nfs.md. Two users then change each other's files."""
    text = (DOCS / "smb.md").read_text().partition("## Accept Time Machine")[0]
    edit = re.search(r"\[Service\]\n.*\n", text)[0]
    gateway.run("mkdir /etc/systemd/system/cfs-smb-gateway.service.d")
    gateway.run("cat >/etc/systemd/system/cfs-smb-gateway.service.d/override.conf", stdin=edit)
    for line in re.findall(r"^ {4,}# (?!apt-get)(.*)$", text, re.MULTILINE):
        done = gateway.run(line.replace("user add", "user add --password-stdin"), stdin=PASSWORD)
        assert "!" not in done.stderr
    assert gateway.output("find /var/lib/cfs/gateway ! -user root") == ""
    type_example(gateway, examples_in("nfs.md")[0], "192.0.2.0/24", f"{client.address}/32")
    smb(client, "ann", "put /photos/1 own; put /photos/1 team/plan")
    smb(client, "bob", "put /photos/2 team/plan")
    as_bob = "'nfs://nas.example/projects/team/notes?uid=4002&gid=5000'"
    client.run(f"nfs-cp /photos/3 {as_bob}")
    smb(client, "ann", "put /photos/4 team/notes")
    client.run(f"nfs-cat {as_bob} | cmp /photos/4; cmp /photos/2 /cfs/projects/team/plan")


def replace_disk(admin, guest):
    replace, _, scrub = examples_in("replace-disk.md", "Replace a failed disk")
    guest.run("systemctl stop cfs-storage; umount /srv/a; systemctl start cfs-storage")
    advice = replace[1].replace("/srv/cfs", "/srv/a")
    until(lambda: advice in admin.run("cfs status", check=False).stdout, seconds=120, what=advice)
    guest.run("systemctl stop cfs-storage; mount -t tmpfs -o size=1g,mode=755 new /srv/a")
    type_example(guest, replace, "/srv/cfs", "/srv/a")
    guest.run("systemctl start cfs-storage")
    wait_for_health(admin)
    type_example(admin, scrub)


def restore_files(admin, client):
    for example in examples_in("restore-files.md", "Prepare"):
        type_example(admin, example, "/cfs/home", "/cfs/projects")
    smb(client, "bob", "del team/plan; put /photos/5 team/notes")
    client.run("rclone delete cfs:photos/1")
    admin.run("cfs undelete /cfs/projects/team/plan; cfs undelete /cfs/photos/1")
    admin.run("cfs snapshot restore monday /cfs/projects/team/notes")
    smb(client, "ann", "get team/plan /tmp/plan; get team/notes /tmp/notes")
    client.run("cmp /photos/2 /tmp/plan; cmp /photos/4 /tmp/notes")
