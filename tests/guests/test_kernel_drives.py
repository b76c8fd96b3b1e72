"""The drives under stacked block devices, as the sysfs of a real kernel shows them."""

import contextlib
import json
import shlex

import pytest

from tests.guests.emulated import PYTHON, EmulatedGuest, debian_kernel
from tests.guests.network import Host

pytestmark = [pytest.mark.acceptance, pytest.mark.usefixtures("can_emulate")]

SECTORS = 300_000
BUILD = f"""
trap 'echo "failed: $BASH_COMMAND $*"; dmesg | tail' ERR; set -E
modprobe -a nvme virtio_scsi sd_mod dm_crypt dm_multipath dm_round_robin raid0 btrfs
until [[ -b /dev/sdb && -b /dev/nvme2n2 && -b /dev/nvme1n2 && -b /dev/nvme0n2 ]]; do
  ((SECONDS < 100)); sleep 0.1
done
use() {{ mkfs.ext4 -qF -b 4096 -O ^has_journal $2 256; mount --mkdir $2 /run/m/$1; }}
map() {{ dmsetup create --noudevsync $1 --table "$2"; }}
node() {{ echo /dev/$(dmsetup info -c --noheadings -o blkdevname $1); }}

for disk in vdb vdc vdd; do
  for part in 1 2 3 4; do addpart /dev/$disk $part $((part * {SECTORS})) {SECTORS}; done
done
use partition /dev/vdb1

map span "0 4096 linear /dev/vdb2 0
4096 4096 linear /dev/vdc2 0"
use span $(node span)

echo md0 >/sys/module/md_mod/parameters/new_array
cd /sys/block/md0/md
echo none >metadata_version; echo raid0 >level; echo 65536 >chunk_size; echo 2 >raid_disks
slot=0
for part in vdc1 vdd1; do
  cat /sys/class/block/$part/dev >new_dev
  echo 65536 >dev-$part/size; echo $((slot++)) >dev-$part/slot
done
echo active >array_state
map secret "0 8192 crypt cipher_null-ecb - 0 /dev/md0 0"
use crypt-on-md $(node secret)

map paths "0 8192 multipath 0 0 1 1 round-robin 0 2 1 /dev/sda 1 /dev/sdb 1"
use multipath $(node paths)

map member "0 {SECTORS} linear /dev/vdd3 0"
mkfs.btrfs -q /dev/vdb3 $(node member)
mount --mkdir -o device=$(node member) /dev/vdb3 /run/m/pool
btrfs subvolume create /run/m/pool/subvolume

for controller in /sys/class/nvme/*; do
  for space in 1 2; do
    use $(tr -d ' ' <$controller/serial)$space /dev/${{controller##*/}}n$space
  done
done
"""
AS_SERVICE = "mount -t tmpfs tmpfs /dev; exec setpriv --reuid 1000 --regid 1000 --clear-groups"
"""Takes away root and the device files, as the systemd units do."""
REPORT = """
import json, pathlib
from cfs.fs.disk import media
top = pathlib.Path("/run/m")
paths = [*top.iterdir(), top / "pool/subvolume"]
print(json.dumps({path.name: sorted(media.hardware_of(path).drives) for path in paths}))
"""


def hardware():
    """Return QEMU's options for three drives, one with two paths, and three NVMe controllers."""
    options = ["-device", "virtio-scsi-pci"]
    devices = [*["virtio-blk-pci"] * 3, *["scsi-hd"] * 2]
    for serial in ("plain", "other"):
        options += ["-device", f"nvme,id={serial},serial={serial}"]
    options += ["-device", "nvme-subsys,id=subsystem"]
    options += ["-device", "nvme,id=shared,serial=shared,subsys=subsystem"]
    devices += [f"nvme-ns,bus={bus}" for bus in ("plain", "other", "shared") for _ in range(2)]
    return options, devices


def test_each_disk_is_known_by_its_physical_drives(tmp_path):
    options, devices = hardware()
    for number, device in enumerate(devices):
        image = tmp_path / ("paths" if device == "scsi-hd" else str(number))
        with image.open("wb") as file:
            file.truncate(1 << 30)
        drive = f"file={image},file.locking=off,format=raw,if=none,cache=unsafe,id=d{number}"
        options += ["-drive", drive, "-device", f"{device},drive=d{number}"]
    kernel = debian_kernel("linux-image-amd64")
    with contextlib.ExitStack() as stack:
        guest = EmulatedGuest(Host(stack, 1), tmp_path / "guest", 2, kernel, options=options)
        guest.wait()
        guest.run("modprobe -a virtio_blk crc32c_generic ext4", timeout=600)
        guest.run(BUILD, timeout=900)
        report = f"{AS_SERVICE} {PYTHON} -c {shlex.quote(REPORT)}"
        found = json.loads(guest.run(f"unshare --mount sh -ec {shlex.quote(report)}").stdout)
    controllers = set()
    for serial in ("plain", "other", "shared"):
        (drive,) = found.pop(f"{serial}1")
        assert found.pop(f"{serial}2") == [drive]
        controllers.add(drive)
    assert controllers == {"nvme0", "nvme1", "nvme2"}
    assert found == {
        "partition": ["vdb"],
        "span": ["vdb", "vdc"],
        "crypt-on-md": ["vdc", "vdd"],
        "multipath": ["sda", "sdb"],
        "pool": ["vdb", "vdd"],
        "subvolume": ["vdb", "vdd"],
    }
