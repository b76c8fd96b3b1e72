"""Tests one machine's upgrade and rollback, with real signed packages and simulated services.

dpkg-deb and the symbolic links are real too.
"""

import io
import os
import shutil
import subprocess

import pytest

from cfs.core.api.rollout import Order, State
from cfs.core.errors import Refused
from cfs.fs.disk.whole import RealStateFile
from cfs.fs.node.processes import ProcessError
from cfs.fs.node.release import package_name
from cfs.fs.upgrade import download
from cfs.fs.upgrade.mounts import Known
from cfs.fs.upgrade.packages import BUNDLE, Packages, read_key
from cfs.fs.upgrade.trial import SILENCE_S, Trial
from tests.power_failure import Ext4, needs_loop
from tests.unit.signing import new_key, public_pem, sign_directory

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="the release key must belong to root")

OLD, NEW = "1.0.0", "1.1.0"


class LocalPackages(Packages):
    """A package installer for upgrade tests, which copies local files instead of downloading.

    Reads as root, because the test's directory is private, and leaves dpkg's database alone.
    """

    locked = False

    def _download(self, location, name, _bytes_max, _timeout_s):
        shutil.copyfile(location, self._downloads / name)

    def install(self, _version):
        if self.locked:
            raise ProcessError("dpkg is locked")


class Machine:
    """A simulated machine whose upgrade agent restarts before every step.

    It has one service and one mount.
    """

    def __init__(self, root):
        self.root, self.key = root, new_key()
        (root / "opt" / OLD).mkdir(parents=True)
        (root / "opt/current").symlink_to(OLD)
        (root / "release.pub").write_bytes(public_pem(self.key))
        self.packages = LocalPackages(root / "download", root / "opt", root / "release.pub")
        self.running = {"node": OLD, "mount": OLD}
        self.failing = self.mount_errors = ""
        self.publish(NEW)

    def publish(self, version, prints=""):
        tree, release = self.root / "tree", self.root / "release"
        for directory in (tree / "DEBIAN", tree / BUNDLE / "bin", release):
            directory.mkdir(parents=True, exist_ok=True)
        control = f"Package: cfs\nVersion: {version}\nArchitecture: all\n"
        (tree / "DEBIAN/control").write_text(control)
        program = tree / BUNDLE / "bin/cfs"
        program.write_text(f"#!/bin/sh\ntouch {self.root}/ran; echo cfs {prints or version}\n")
        program.chmod(0o755)
        command = ["dpkg-deb", "-Znone", "--build", tree, release / package_name(version)]
        subprocess.run(command, check=True, capture_output=True)
        sign_directory(release, self.key)

    def follow(self, *goals, version=NEW, silent_s=0):
        for goal in goals:
            order = Order(rollout="1", goal=goal, version=version, source=f"{self.root}/release")
            for _ in range(2):
                trial = Trial(RealStateFile(self.root / "state"), self.packages, self, self)
                trial.step(order, silent_s)
        return trial.record

    def assert_reverted(self, record, reason):
        assert record.state == State.REVERTED
        assert reason in record.error
        assert {self.packages.current(), *self.running.values()} == {OLD}
        assert sorted(path.name for path in (self.root / "opt").iterdir()) == [OLD, "current"]

    # --- Services

    def units(self):
        return ("node",)

    def require_version(self, version):
        assert set(self.running.values()) == {version}

    def restart(self, unit, _version, _timeout_s):
        self.running[unit] = ""
        self.running[unit] = self._start(unit, self.packages.current())

    def require_mount_unit(self, version):
        assert self.running["mount"] == version

    def instances(self, units):
        return {name: self.running[name] for name in (*units, "mount")}

    # --- Mounts

    def describe(self):
        return (Known(point="/cfs", directory="/client", arguments=("mount",)),)

    def probe(self, version, _timeout_s):
        self._start("probe", version)

    def hand_over(self, version, _timeout_s):
        self.running["mount"] = self._start("mount", version)

    def errors(self):
        return self.mount_errors

    def to_restore(self, known):
        return known

    def restore(self, _mount, version, on_kill):
        if not self.running["mount"]:
            on_kill()
        self.running["mount"] = version

    def _start(self, name, version):
        if (name, version) == (self.failing, NEW):
            raise ProcessError(f"{name} did not start")
        return version


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


@needs_loop
@pytest.mark.parametrize("current", [OLD, NEW])
def test_a_staged_release_and_its_package_survive_a_power_failure(machine, tmp_path, current):
    with Ext4(tmp_path) as disk:
        running = shutil.copytree(tmp_path / "tree" / BUNDLE, disk.path / current)
        (running / "in use").touch()
        (disk.path / "current").symlink_to(current)
        packages = LocalPackages(disk.path / "download", disk.path, tmp_path / "release.pub")
        packages.stage(NEW, f"{tmp_path}/release", 60)
        remainder = disk.cut_power()
        assert (remainder / "current/in use").exists()
        for kept, original in (
            (f"{NEW}/bin/cfs", f"tree/{BUNDLE}/bin/cfs"),
            (f"download/{package_name(NEW)}", f"release/{package_name(NEW)}"),
        ):
            assert (remainder / kept).read_bytes() == (tmp_path / original).read_bytes()


def test_the_agent_stays_on_the_old_version_until_the_package_is_installed(machine):
    machine.follow(State.STAGED, State.ACTIVE)
    assert (machine.root / "opt/fallback").resolve().name == OLD
    machine.packages.locked = True
    with pytest.raises(ProcessError):
        machine.follow(State.COMMITTED)
    machine.packages.locked = False
    assert machine.follow(State.IDLE, silent_s=SILENCE_S + 1).state == State.COMMITTED
    assert set(machine.running.values()) == {NEW}
    assert not (machine.root / "opt/fallback").exists()


@pytest.mark.parametrize("part", ["probe", "node", "mount"])
def test_a_version_that_does_not_start_is_reverted_and_not_tried_again(machine, part):
    machine.failing = part
    machine.follow(State.STAGED, State.ACTIVE)
    machine.failing = ""
    machine.assert_reverted(machine.follow(State.STAGED, State.ACTIVE), f"{part} did not start")


def test_a_crash_is_reverted_without_an_order(machine):
    machine.follow(State.STAGED, State.ACTIVE)
    machine.running["node"] = ""
    machine.assert_reverted(machine.follow(State.ACTIVE), "node stopped or restarted")


def test_a_restarted_agent_still_knows_a_mount_that_has_lost_its_daemon(machine):
    assert not machine.follow(State.STAGED, State.ACTIVE).forced
    machine.running["mount"] = ""
    record = machine.follow(State.ACTIVE)
    machine.assert_reverted(record, "mount stopped or restarted")
    assert record.forced


def test_a_version_that_loses_the_leader_is_reverted_without_an_order(machine):
    machine.follow(State.STAGED, State.ACTIVE)
    machine.assert_reverted(machine.follow(State.ACTIVE, silent_s=SILENCE_S + 1), "unreachable")


def test_errors_of_a_mount_are_reported_and_wait_for_the_order(machine):
    machine.mount_errors = "3 I/O errors"
    record = machine.follow(State.STAGED, State.ACTIVE, State.ACTIVE)
    assert (record.state, record.error) == (State.ACTIVE, "3 I/O errors")
    machine.assert_reverted(machine.follow(State.REVERTED), "3 I/O errors")


def test_a_package_of_another_key_never_runs(machine):
    sign_directory(machine.root / "release", new_key())
    record = machine.follow(State.STAGED, State.ACTIVE, State.COMMITTED)
    machine.assert_reverted(record, "does not match the release key")
    assert not (machine.root / "ran").exists()


def test_a_signed_older_version_never_runs(machine):
    machine.publish("0.9.0")
    machine.assert_reverted(machine.follow(State.STAGED, version="0.9.0"), "is older than")
    assert not (machine.root / "ran").exists()


def test_a_mislabelled_package_is_refused(machine):
    machine.publish(NEW, prints="0.9.0")
    machine.assert_reverted(machine.follow(State.STAGED), "contains 'cfs 0.9.0'")


def test_a_version_is_never_a_path(machine):
    with pytest.raises(Refused, match="not a release version"):
        machine.follow(State.STAGED, version="../release")


@pytest.mark.parametrize("part", ["release.pub", "."])
@pytest.mark.parametrize(("owner", "mode"), [(1, 0o755), (0, 0o775)])
def test_a_key_that_another_user_can_replace_is_refused(machine, part, owner, mode):
    os.chown(machine.root / part, owner, 0)
    (machine.root / part).chmod(mode)
    with pytest.raises(Refused, match="not trusted"):
        read_key(machine.root / "release.pub")


def test_a_source_is_not_read_with_the_rights_of_root(machine):
    root = machine.root
    (root / "release").chmod(0o700)
    machine.packages = Packages(root / "download", root / "opt", root / "release.pub")
    machine.assert_reverted(machine.follow(State.STAGED), "as the user nobody failed")


def test_a_download_has_a_size_limit(tmp_path):
    (tmp_path / "file").write_bytes(bytes(11))
    with pytest.raises(Refused, match="larger than 10 bytes"):
        download.copy(str(tmp_path / "file"), io.BytesIO(), 10)


def test_a_machine_that_is_still_unpacking_does_not_report_itself_settled(machine):
    trial = Trial(RealStateFile(machine.root / "state"), machine.packages, machine, machine)
    during = []
    machine.packages.stage = lambda *_: during.append(trial.reported)
    trial.step(Order(rollout="1", goal=State.STAGED, version=NEW), 0)
    assert [(report.rollout, report.state) for report in during] == [("1", State.STAGING)]
    assert trial.reported.state == State.STAGED
