"""User-Mode Linux that boots this machine's systemd, with every controller on cgroup v2.

Its root is an overlay in memory, so it can install units. It starts the journal and the agent, and
none of the services that are enabled on this machine.
"""

from tests.guests.kernel import KernelGuest

_INIT = """#!/bin/sh -e
export PATH=/usr/sbin:/usr/bin
mount -t proc proc /proc
mount -t tmpfs tmpfs /run
mkdir /run/lib /run/upper /run/work /run/root
ln -s /usr/lib/uml/modules /run/lib/modules
{home}/modprobe -a fuse overlay
printf 'link set lo up\\naddress add {address}/24 dev eth0\\nlink set eth0 up\\n' | ip -batch -
mount -t overlay -o lowerdir=/,upperdir=/run/upper,workdir=/run/work overlay /run/root
cd /run/root
for hidden in run etc/cfs etc/systemd/system var/lib var/log usr/local/bin usr/local/lib/systemd \\
  usr/local/share usr/lib/systemd/system-generators usr/lib/systemd/system/sysinit.target.wants
do
  mount --mkdir -t tmpfs -o mode=755 tmpfs $hidden
done
rm -f .dockerenv etc/fstab
chmod 755 root  # the nodes' user runs the checkout, which may be there
cat >etc/systemd/system/agent.service <<END
[Unit]
Wants=systemd-journald.service
[Service]
Environment=HOME=/run LANG=C.UTF-8
ExecStart=python3 -IS {home}/agent.py
StandardOutput=file:/dev/console
END
mount --move /dev dev
pivot_root . mnt
exec /usr/lib/systemd/systemd --unit=agent.service
"""


class BootedGuest(KernelGuest):
    """A `KernelGuest` whose first process is systemd."""

    init, memory = _INIT, "2G"
