"""Tests the installation guides and an upgrade under real systemd, in separate containers."""

import json

import pytest

from tests.guests.guest import guests
from tests.guests.software import build_wheel, install
from tests.guests.test_units import INIT, JOIN
from tests.system.cluster import until
from tests.system.test_guide import GUIDE, SITES, lines_of

pytestmark = pytest.mark.acceptance

PREVIOUS_RELEASE = "21860db"


def wait_for_health(guest):
    def status():
        return json.loads(guest.run("cfs status --json", check=False).stdout or "{}")

    until(
        lambda: status().get("health") == "ok", seconds=180, what=lambda: status().get("problems")
    )


def init_previous_release(guest):
    """Create a cluster with `PREVIOUS_RELEASE`, whose `--start` returns before the node serves."""
    guest.run(INIT)
    is_serving = "journalctl --unit=cfs-meta | grep event=node_serving"
    until(lambda: guest.succeeds(is_serving), seconds=120, what="the metadata node")


def test_three_machines_follow_the_guide_and_boot_one_after_another(deb, tmp_path):
    with guests(tmp_path / "guests", "a", "b", "c") as machines:
        by_name = {guest.name: guest for guest in machines}
        for guest in machines:
            guest.write(f"/root/{deb.name}", deb.read_bytes())
            for names, line in lines_of(GUIDE):
                if names == "abc":
                    guest.run(f"cd /root; {line}")
        token, warned = "", []
        for name, line in lines_of(GUIDE):
            if name in by_name and line != "cfs status":
                done = by_name[name].run(line, stdin=token)
                token = done.stdout
                if "cannot store file data yet" in done.stderr:
                    warned.append(name)
        assert warned == ["a"]
        a, b, c = machines
        wait_for_health(a)
        a.run("head -c 2M /dev/urandom >/cfs/data")
        digest = c.output("sha256sum /cfs/data")
        for guest in machines:
            guest.shut_down()

        a.boot(wait=False)  # a minority: its nodes start, and its mount has to wait
        until(
            lambda: a.show("cfs-mount", "StatusText").startswith("Waiting for the cluster"),
            seconds=120,
            what="the mount waits",
        )
        assert a.output("systemctl is-active cfs-meta cfs-storage").split() == ["active"] * 2
        b.boot()
        c.boot()
        for guest in machines:
            until(lambda g=guest: g.succeeds("mountpoint /cfs"), seconds=120, what="a mount")
            assert guest.output("sha256sum /cfs/data") == digest


def test_a_second_site_starts_as_the_example_says(deb, tmp_path):
    with guests(tmp_path / "guests", "a", "b") as (a, b):
        for guest in (a, b):
            install(guest, deb)
        printed = ""
        for name, line in lines_of(SITES):
            if line == "cfs site list":
                break
            printed = {"a": a, "b": b}[name].run(line, stdin=printed).stdout
        until(lambda: b.succeeds("grep 'written at a' /cfs/hello"), seconds=180, what="the file")


def test_an_upgrade_and_its_rollback_keep_files_open(wheel, tmp_path):
    previous = build_wheel(tmp_path, PREVIOUS_RELEASE)
    with guests(tmp_path / "guests", "a") as (guest,):
        install(guest, previous)
        init_previous_release(guest)
        guest.run(JOIN)
        until(lambda: guest.succeeds("mountpoint /cfs"), seconds=120, what="a mount")
        guest.run("head -c 2M /dev/urandom | tee /root/data >/cfs/data; sync /cfs/data")
        guest.run("systemd-run --quiet --unit=reader sh -c 'exec sleep 3600 </cfs/data'")
        compare = f"cmp /root/data /proc/{guest.show('reader', 'MainPID')}/fd/0"
        for software in (wheel, previous, wheel):
            install(guest, software)
            guest.run("systemctl restart cfs-meta cfs-storage cfs-gateway")
            wait_for_health(guest)
            daemon = json.loads(guest.output("cfs remount /cfs --json"))["process"]
            assert guest.show("cfs-mount", "MainPID") == str(daemon)
            if software == wheel:
                assert guest.output(f"cat /proc/{daemon}/cgroup").endswith("/cfs-mount.service")
            guest.run(compare)
        guest.run("systemctl stop reader")
        guest.reboot()
        guest.run("cmp /root/data /cfs/data")
