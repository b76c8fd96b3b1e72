"""A guest that runs a Debian kernel under QEMU's emulation: another version, or other drivers.

As in `kernel`, its root is this machine's, read-only, and /run is its own. It caches what
it reads there, so files must be complete before it first looks at them.
"""

import compileall
import platform
import re
import shutil
import sys
import tempfile
from pathlib import Path

from tests.guests.image import cached, sources
from tests.guests.kernel import AGENT, Agent
from tests.guests.network import Host, address_of
from tests.system.cluster import run

PROGRAMS = ("qemu-system-x86_64", "busybox", "depmod")
KERNELS = {"5.10": "bullseye", "6.12": "trixie"}
"""The kernels of Debian 11 and 13, with the names of those releases."""
TOP = Path(__file__).parents[2]
PYTHON = f"env --chdir={TOP} {sys.executable}"
"""The shell command that runs this project's modules in a guest."""
DISK = "/run/disk"
"""Where `EmulatedGuest.prepare` mounts the guest's disk."""
_DISK_BYTES = 4 << 30
_BOOT_MODULES = ("virtio_pci", "virtio_net", "9pnet_virtio", "9p")
_SLOW_CLOCK = "tsc_early_khz=20000000 tsc=reliable clocksource=tsc"
"""Claims a 20 GHz CPU, so that time passes slowly and emulated programs meet their deadlines."""
_INITRD_INIT = """#!/busybox sh
for module in /*.ko; do /busybox insmod $module; done
/busybox mkdir /host
/busybox mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /host
exec /busybox switch_root /host $home/init
"""
_INIT = """#!/bin/sh -e
export PATH=/usr/sbin:/usr/bin HOME=/run TMPDIR=/run LANG=C.UTF-8 MODPROBE_OPTIONS="-d {kernel}"
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs dev /dev
mount -t tmpfs tmpfs /run
echo {home}/modprobe >/proc/sys/kernel/modprobe
printf 'link set lo up\\naddress add {address}/24 dev eth0\\nlink set eth0 up\\n' | ip -batch -
python3 -IS {home}/agent.py
"""
_PREPARE = f"""
modprobe -a fuse virtio_blk crc32c_generic ext4
mount -t fusectl fusectl /sys/fs/fuse/connections
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount --mkdir /dev/vda {DISK}
uname -r
"""


class EmulatedGuest(Agent):
    """A QEMU guest on the tests' private bridge. It boots in the background; see `wait`.

    A guest that holds leases from servers outside needs `real_time`, or its session would expire.
    `options` for QEMU add hardware.
    """

    def __init__(
        self, hub: Host, home: Path, number: int, kernel: Path, *, real_time=False, options=()
    ):
        self.address = address_of(number)
        self._hub, self._home = hub, home
        home.mkdir()
        clock = "" if real_time else _SLOW_CLOCK
        with (home / "disk").open("wb") as disk:
            disk.truncate(_DISK_BYTES)
        hub.at_exit((home / "disk").unlink)
        for name, text in {
            "init": _INIT.format(home=home, address=self.address, kernel=kernel),
            "agent.py": AGENT,
            "modprobe": f'#!/bin/sh\nexec /usr/sbin/modprobe -d {kernel} "$@"\n',
        }.items():
            (home / name).write_text(text)
            (home / name).chmod(0o755)
        hub.ip(f"tuntap add tap{number} mode tap", f"link set tap{number} master eth0 up")
        self._process = hub.start(
            "qemu-system-x86_64",
            "-accel",
            "tcg",
            "-cpu",
            "Westmere",
            "-m",
            "3G",
            "-nodefaults",
            "-display",
            "none",
            "-serial",
            "stdio",
            "-no-reboot",
            "-kernel",
            next(kernel.glob("boot/vmlinuz-*")),
            "-initrd",
            kernel / "initrd",
            "-append",
            f"console=ttyS0 quiet panic=-1 mitigations=off {clock} home={home}",
            "-virtfs",
            "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap",
            "-drive",
            f"file={home / 'disk'},format=raw,if=virtio,cache=unsafe",
            "-netdev",
            f"tap,id=net,ifname=tap{number},script=no,downscript=no",
            "-device",
            f"virtio-net-pci,netdev=net,romfile=,mac=02:00:00:00:00:{number:02x}",
            *options,
            log=home / "console.log",
        )

    def prepare(self):
        """Wait for the boot; add FUSE, cgroup v2 and ext4 at `DISK`; return the kernel version."""
        for package in ("cfs", "tests/system"):  # the guest cannot keep bytecode
            compileall.compile_dir(TOP / package, quiet=1)
        run("mkfs.ext4", "-q", self._home / "disk")
        self.wait()
        return self.run(_PREPARE).stdout


def debian_kernel(metapackage: str, release: str = "") -> Path:
    """Return a directory with a kernel, its modules and an initrd, unpacked but not installed.

    The kernel of another Debian release, such as `trixie`, comes from this machine's mirror.
    """
    with tempfile.TemporaryDirectory() as state:
        options = _apt_options(Path(state), release) if release else ()
        depends = run("apt-cache", *options, "depends", metapackage).stdout
        version = re.search(r"Depends: linux-image-(\S+)", depends)[1]
        return cached(f"linux-{version}", lambda directory: _unpack(directory, version, options))


def _apt_options(state: Path, release: str) -> list[str]:
    """Fetch a release's package lists into a directory; return the options that make apt use it."""
    own = platform.freedesktop_os_release()["VERSION_CODENAME"]
    mirrors = [line.split()[1] for line in sources(own)]
    (state / "sources.list").write_text("".join(f"deb {m} {release} main\n" for m in mirrors))
    (state / "status").touch()
    (state / "lists").mkdir()
    settings = {
        "Dir::Etc::SourceList": state / "sources.list",
        "Dir::Etc::SourceParts": "-",
        "Dir::State::Lists": state / "lists",
        "Dir::State::Status": state / "status",
        "Dir::Cache": state,
        "APT::Sandbox::User": "root",
        "Acquire::Languages": "none",
    }
    options = [f"-o{name}={value}" for name, value in settings.items()]
    run("apt-get", *options, "update", "--error-on=any", timeout=900)
    return options


def _unpack(directory: Path, version: str, apt_options) -> None:
    initrd = directory / "initrd.d"
    initrd.mkdir(parents=True)
    run("apt-get", *apt_options, "download", f"linux-image-{version}", cwd=directory, timeout=900)
    (package,) = directory.glob("*.deb")
    run("dpkg-deb", "--extract", package, directory, timeout=900)
    package.unlink()
    if not (directory / "lib").exists():
        (directory / "lib").symlink_to("usr/lib")
    run("depmod", "--basedir", directory, version, timeout=900)
    needed = run("modprobe", "-d", directory, "-S", version, "-a", "--show-depends", *_BOOT_MODULES)
    for order, module in enumerate(dict.fromkeys(re.findall(r"insmod (\S+)", needed.stdout))):
        run("sh", "-c", 'xz -dcf "$0" >"$1"', module, initrd / f"{order:02}.ko")
    shutil.copy(shutil.which("busybox"), initrd)
    (initrd / "init").write_text(_INITRD_INIT)
    (initrd / "init").chmod(0o755)
    run("sh", "-c", "find . | busybox cpio -o -H newc >../initrd", cwd=initrd)
