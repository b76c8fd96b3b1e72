"""A guest with its own kernel, for the real Linux NFS and CIFS clients: User-Mode Linux.

The guest needs no image. Its root is this machine's, read-only, so it has the same programs; /run
and /mnt are its own. Each TCP connection to its agent runs one shell script.
"""

import json
import os
import shlex
import socket
import subprocess
from pathlib import Path

from tests.guests.network import Host, address_of, kill
from tests.system.cluster import checked, until

PROGRAMS = ("linux.uml", "mount.nfs", "mount.cifs", "rpc.statd", "modprobe", "sqlite3")
_PORT = 7000
AGENT = f"""
import json, socketserver, subprocess

class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        done = subprocess.run(
            ["bash", "-e", "-o", "pipefail", "-c", self.rfile.read()], stdin=subprocess.DEVNULL,
            capture_output=True, text=True, errors="replace",
        )
        self.wfile.write(json.dumps([done.returncode, done.stdout, done.stderr]).encode())

server = socketserver.ThreadingTCPServer(("", {_PORT}), Handler)
print("agent is ready", flush=True)
server.serve_forever()
"""
_INIT = """#!/bin/sh -e
export PATH=/usr/sbin:/usr/bin HOME=/run TMPDIR=/run LANG=C.UTF-8
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /mnt
mount -t hostfs -o {home}/nfs none /var/lib/nfs  # statd's list of servers survives a reboot
mount --bind {home}/hosts /etc/hosts
mount --bind {home}/nsswitch.conf /etc/nsswitch.conf
mkdir /run/lib /run/rpcbind
ln -s /usr/lib/uml/modules /run/lib/modules
echo {home}/modprobe >/proc/sys/kernel/modprobe
hostname guest
printf 'link set lo up\\naddress add {address}/24 dev eth0\\nlink set eth0 up\\n' | ip -batch -
{home}/modprobe nfsv3
rpcbind
rpc.statd
python3 -IS {home}/agent.py
"""


class Agent:
    """Runs scripts in a guest. Subclasses set `address`, `_hub`, `_home` and `_process`."""

    def wait(self):
        """Wait until the guest has booted."""
        console = self._home / "console.log"

        def ready():
            assert self._process.poll() is None, console.read_text()
            return "agent is ready" in console.read_text()

        until(ready, seconds=400, what=console.read_text)

    def cut_power(self):
        kill(self._process)

    def run(self, script, *, uid=0, check=True, timeout=300):
        """Run a bash script, which stops at its first error, and return the completed process."""
        if uid:
            shell = f"bash -e -o pipefail -c {shlex.quote(script)}"
            script = f"exec setpriv --reuid {uid} --regid {uid} --clear-groups {shell}"
        with self._hub.call(socket.create_connection, (self.address, _PORT), timeout) as agent:
            agent.sendall(script.encode())
            agent.shutdown(socket.SHUT_WR)
            with agent.makefile() as reply:
                done = subprocess.CompletedProcess(script, *json.load(reply))
        return checked(done) if check else done

    def python(self, program, *args, **options):
        return self.run(shlex.join(["python3", "-ISc", program, *map(str, args)]), **options)


class KernelGuest(Agent):
    """A User-Mode Linux guest that is attached to the tests' private network bridge."""

    init, memory = _INIT, "512M"

    def __init__(self, hub: Host, home: Path, number: int):
        self.address = address_of(number)
        self._hub, self._home, self._number = hub, home, number
        for name in ("sm", "sm.bak"):
            (home / "nfs" / name).mkdir(parents=True)
        files = {
            "init": self.init.format(home=home, address=self.address),
            "agent.py": AGENT,
            "modprobe": '#!/bin/sh\nexec /usr/sbin/modprobe -d /run "$@"\n',
            "hosts": f"127.0.0.1 localhost\n{self.address} guest\n",
            "nsswitch.conf": "hosts: files\n",
        }
        for name, text in files.items():
            (home / name).write_text(text)
            (home / name).chmod(0o755)
        hub.ip(f"tuntap add tap{number} mode tap", f"link set tap{number} master eth0 up")
        self.boot()

    def boot(self):
        console = self._home / "console.log"
        console.unlink(missing_ok=True)
        # The kernel and its processes take turns, which is much faster on one core.
        self._process = self._hub.start(
            "taskset",
            "-c",
            max(os.sched_getaffinity(0)),
            "linux.uml",
            f"mem={self.memory}",
            "root=/dev/root",
            "rootfstype=hostfs",
            "rootflags=/",
            "ro",
            f"init={self._home}/init",
            f"uml_dir={self._home}",
            "con=null",
            "con0=null,fd:1",
            f"eth0=tuntap,tap{self._number},02:00:00:00:00:{self._number:02x}",
            "quiet",
            log=console,
        )
        self.wait()
