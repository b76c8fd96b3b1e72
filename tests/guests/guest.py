"""Test containers (systemd-nspawn): the host's kernel, with their own systemd, disk and network.

    with guests(directory, "a", "b") as (a, b):
        a.run("systemctl is-system-running")

These guests reach each other as `a.example` and so on, and nothing else: their network has no route
and no name server. A guest's root is the base image under an overlay whose upper layer is an ext4
file system of its own, so it survives a reboot. `tests.chaos.guard` removes processes, mounts and
files, even when the test run is killed.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

from cfs.fs.gateway.fuse.mount_table import mounts
from tests.chaos.guard import Guard
from tests.chaos.wires import Wires, sh
from tests.guests.image import base_image
from tests.system.cluster import run, until

TIMEOUT_S = 300
"""The timeout of a command, a boot or a shutdown; generous, for loaded machines."""
DISK_BYTES = 8 << 30  # sparse
HOST_PACKAGES = "/opt/host-packages"
"""Where a container sees, read-only, the Python packages of the environment that runs the tests."""
IDLE_UNITS = (
    "apt-daily.timer",
    "apt-daily-upgrade.timer",
    "dpkg-db-backup.timer",
    "e2scrub_all.timer",
    "e2scrub_reap.service",
    "fstrim.timer",
    "console-getty.service",
)
ENVIRONMENT = ("PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root")


class Guest:
    """A test container that boots systemd.

    `root` is its root directory as the host sees it, without the guest's mounts. `machine` is its
    name on the host. It uses the host's network, and cannot reconfigure it.
    """

    def __init__(self, name: str, directory: Path, image: Path, machine: str) -> None:
        self.name = name
        self.root = directory / "root"
        self._console = directory / "console.log"
        self._machine = machine
        self._nspawn: subprocess.Popen | None = None
        self._init = 0
        _mount_root(directory, image)
        self.write("/etc/hosts", f"127.0.0.1 localhost {name}\n")
        self.write("/etc/hostname", f"{name}\n")
        for emptied in ("/etc/resolv.conf", "/etc/fstab"):
            self.write(emptied, "")
        self.write("/etc/machine-id", f"{name.encode().hex():0>32}\n")
        (self.root / "var/log/journal").mkdir(exist_ok=True)
        for unit in IDLE_UNITS:
            (self.root / "etc/systemd/system" / unit).symlink_to("/dev/null")

    def write(self, path: str, content: str | bytes) -> None:
        """Create or replace a file on the container's own disk, whether the guest runs or not."""
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content.encode() if isinstance(content, str) else content)

    # --- power

    def boot(self, *, wait: bool = True) -> None:
        """Start the container.

        Return when it takes commands, or with `wait` when the boot is over.
        """
        assert self._nspawn is None, f"{self.name} is running"
        groups = self._control_groups()
        for group in groups:
            group.mkdir(exist_ok=True)
        command = [
            "unshare",
            "--mount",
            sys.executable,
            "-m",
            __name__,
            os.pathsep.join(map(str, groups)),
            *self._container_command(),
            "--boot",
            "--quiet",
            "--keep-unit",
            "--register=no",
            f"--directory={self.root}",
            f"--machine={self._machine}",
            f"--hostname={self.name}",
            "--resolv-conf=off",
            "--timezone=off",
            "--link-journal=no",
            "--console=read-only",
            "--bind=/dev/fuse",
        ]
        with self._console.open("ab") as console:
            self._nspawn = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                env={**os.environ, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"},
                cwd=Path(__file__).parents[2],
                start_new_session=True,
            )
        self._init = until(self._find_init, seconds=TIMEOUT_S, what=self._console_tail)
        if wait:
            self.wait_for_boot()

    def _container_command(self) -> list[str]:
        # The guard finds processes by their network, so it would miss these. When the test run
        # dies, nspawn gets SIGTERM and kills the container, which would outlive a killed nspawn.
        return ["setpriv", "--pdeathsig=TERM", "systemd-nspawn", "--kill-signal=SIGKILL"]

    def wait_for_boot(self) -> None:
        """Return when every unit of the boot has started or failed."""
        self.run("systemctl is-system-running --wait", check=False)

    def shut_down(self) -> None:
        """Stop all units in order, as `poweroff` does."""
        self._end(signal.SIGRTMIN + 4)

    def reboot(self, *, wait: bool = True) -> None:
        self.shut_down()
        self.boot(wait=wait)

    def cut_power(self) -> None:
        """Kill every process at once. Unlike a real power cut, this keeps the page cache."""
        self._end(signal.SIGKILL)

    def _end(self, number: int) -> None:
        if self._nspawn is None:
            return
        if self._init and self._nspawn.poll() is None:
            os.kill(self._init, number)
        else:
            self._nspawn.kill()
        self._nspawn.wait(timeout=TIMEOUT_S)
        self._nspawn, self._init = None, 0
        for group in self._control_groups():
            until(lambda group=group: _remove_group(group), seconds=30, what=f"{group} is in use")

    def _find_init(self) -> int:
        """Return the host's pid of the container's systemd, once its D-Bus socket is there."""
        nspawn = self._nspawn
        assert nspawn.poll() is None, self._console_tail()
        for child in Path(f"/proc/{nspawn.pid}/task/{nspawn.pid}/children").read_text().split():
            with contextlib.suppress(OSError):
                booted = Path(f"/proc/{child}/comm").read_text() == "systemd\n"
                if booted and Path(f"/proc/{child}/root/run/dbus/system_bus_socket").exists():
                    return int(child)
        return 0

    def _control_groups(self) -> list[Path]:
        """Return a cgroup for this container in each hierarchy where systemd tracks processes."""
        tops = [Path("/sys/fs/cgroup", name) for name in ("", "unified", "systemd")]
        return [top / self._machine for top in tops if (top / "cgroup.procs").exists()]

    def _console_tail(self) -> str:
        return self._console.read_text(errors="replace")[-3000:]

    # --- commands

    def run(
        self, line: str, *, check: bool = True, stdin: str = "", timeout: float = TIMEOUT_S
    ) -> subprocess.CompletedProcess:
        """Run a shell command as root in a systemd scope of its own, as in a login session."""
        done = run(
            "nsenter",
            "--all",
            f"--target={self._init}",
            "env",
            "-i",
            *ENVIRONMENT,
            "systemd-run",
            "--quiet",
            "--scope",
            "sh",
            "-ec",
            line,
            check=False,
            timeout=timeout,
            input=stdin,
        )
        if check and done.returncode:
            journal = self.run("journalctl --boot --lines=40", check=False).stdout
            raise AssertionError(
                f"{line} gave {done.returncode}: {done.stdout}{done.stderr}{journal}"
            )
        return done

    def output(self, line: str, *, stdin: str = "") -> str:
        """Run a shell line that must succeed, and return its output without the last newline."""
        return self.run(line, stdin=stdin).stdout.strip()

    def succeeds(self, line: str) -> bool:
        return self.run(line, check=False).returncode == 0

    def show(self, unit: str, name: str) -> str:
        """Return a property of a systemd unit."""
        return self.output(f"systemctl show --value --property={name} '{unit}'")

    def journal(self, boot: int = 0) -> list[dict]:
        """Return the systemd journal of this boot, or with -1 of the previous one."""
        lines = self.output(f"journalctl --boot={boot} --output=json").splitlines()
        return [json.loads(line) for line in lines]

    def add_unit(self, name: str, text: str) -> None:
        """Install a unit file and enable it for the next boot."""
        self.write(
            f"/etc/systemd/system/{name}", f"{text}\n[Install]\nWantedBy=multi-user.target\n"
        )
        self.run(f"systemctl enable --quiet {name}")


class WiredGuest(Guest):
    """A guest on a private network, which sees the Python packages of the tests."""

    def __init__(self, name: str, directory: Path, image: Path, wires: Wires) -> None:
        super().__init__(name, directory, image, wires.space(name))
        self.address = wires.address[name]
        self.in_network = wires.inside(name)
        """The prefix of a command that runs on the host, but in this guest's network."""
        hosts = "".join(
            f"{address} {host}.example {host}\n" for host, address in wires.address.items()
        )
        self.write("/etc/hosts", f"127.0.0.1 localhost\n{hosts}")

    def _container_command(self) -> list[str]:
        return [
            "systemd-nspawn",
            f"--network-namespace-path=/run/netns/{self._machine}",
            f"--bind-ro={sysconfig.get_path('purelib')}:{HOST_PACKAGES}",
        ]


@contextlib.contextmanager
def guests(
    directory: Path, *names: str, packages: tuple[str, ...] = ()
) -> Iterator[tuple[WiredGuest, ...]]:
    """Boot containers on one network.

    `directory` must not exist; `packages` are added to the image.
    """
    image = base_image(packages)
    wires = Wires(names)
    directory.mkdir()
    with Guard(wires.space(""), directory), contextlib.ExitStack() as running:
        wires.make()
        machines = tuple(WiredGuest(name, directory / name, image, wires) for name in names)
        for guest in machines:
            running.callback(guest.cut_power)
            guest.boot()
        yield machines


def _mount_root(directory: Path, image: Path) -> None:
    file, disk, root = directory / "disk.img", directory / "disk", directory / "root"
    for path in (disk, root):
        path.mkdir(parents=True)
    with file.open("wb") as sparse:
        sparse.truncate(DISK_BYTES)
    sh("mkfs.ext4", "-q", "-E", "lazy_itable_init=1,lazy_journal_init=1", file)
    sh("mount", "-o", "noinit_itable", sh("losetup", "--find", "--show", file).strip(), disk)
    for layer in ("upper", "work"):
        (disk / layer).mkdir()
    layers = f"lowerdir={image},upperdir={disk}/upper,workdir={disk}/work"
    sh("mount", "-t", "overlay", "-o", layers, "overlay", root)


def _remove_group(group: Path) -> bool:
    for path, _, _ in os.walk(group, topdown=False):
        with contextlib.suppress(OSError):
            Path(path).rmdir()
    return not group.exists()


def _launch(groups: str, command: list[str]) -> None:
    """Join a test container's cgroups and exec a command; runs in a new mount namespace."""
    for group in groups.split(os.pathsep):
        Path(group, "cgroup.procs").write_text(str(os.getpid()))
    for mount in reversed(mounts()):
        if mount.kind.startswith("fuse."):  # this copy would keep its daemon from ending
            sh(
                "umount",
                "--lazy",
                "--internal-only",
                "--no-canonicalize",
                "--no-mtab",
                mount.point,
                check=False,
            )
    os.execvp(command[0], command)


if __name__ == "__main__":
    _launch(sys.argv[1], sys.argv[2:])
