"""A cluster with gateways and a kernel client, each machine on its own network stack.

192.0.2.1     one metadata node, one storage node and a mount
192.0.2.2, 3  gateways, which share the service address 192.0.2.100
192.0.2.9     the guest, with /data at /mnt/nfs and, as each user, at /mnt/smb-USER
"""

import contextlib
import functools
import json
from pathlib import Path

import boto3
from botocore.config import Config

from tests.guests.kernel import KernelGuest
from tests.guests.network import SUBNET, Host, address_of, kill
from tests.guests.servers import CFS, Servers
from tests.system.cluster import make_accessible, until
from tests.system.samba import PASSWORD, USERS, remove_runtime

SERVICE = address_of(100)
PORTS = {"nfs": 2049, "smb": 445, "s3": 9000}
CIFS_OPTIONS = "vers=3.1.1,seal,hard,nosharesock,mfsymlinks,iocharset=utf8"
"""The CIFS mount options that docs/smb.md recommends."""
_SERVE = {"nfs": "--nfs", "smb": "--smb", "s3": "--s3=:9000"}


class Gateway:
    """A machine that runs `cfs serve gateway`."""

    def __init__(self, host, directory, protocols, prefix=()):
        self._prefix = prefix
        self.host, self.directory, self._protocols = host, directory, protocols
        self.log = directory / "output.log"
        self.start()

    def start(self):
        self.host.ip("link set eth0 up")
        options = [_SERVE[protocol] for protocol in self._protocols]
        self.process = self.host.start(
            *self._prefix,
            *CFS,
            "serve",
            "gateway",
            "--dir",
            self.directory,
            *options,
            log=self.log,
        )

        def listening():
            assert self.process.poll() is None, self.log.read_text()
            return all(self.host.listens(PORTS[protocol]) for protocol in self._protocols)

        until(listening, seconds=120, what=self.log.read_text)

    def serves(self):
        return self.process.poll() is None and f"{SERVICE}/" in self.host.ip("address show")

    def kill(self):
        kill(self.process)

    def cut_power(self):
        """End the gateway without a packet that would tell its clients."""
        self.host.ip("link set eth0 down")
        self.kill()

    def stop(self):
        self.process.terminate()
        assert self.process.wait(120) == 0, self.log.read_text()


class Rig(Servers):
    """A test cluster with NFS and SMB gateways on a private network.

    Starts everything below `base`, and ends it when `stack` closes. `prefix` is a command that
    runs each gateway, and `token` has further options for their join tokens.
    """

    def __init__(
        self,
        stack: contextlib.ExitStack,
        base: Path,
        protocols=tuple(PORTS),
        gateways=2,
        prefix=(),
        token=(),
    ):
        super().__init__(stack, base)
        self.protocols = protocols
        self.data = self.cluster.mount / "data"
        self.data.mkdir()
        self.data.chmod(0o777)
        make_accessible(self.cluster.mount)
        self._configure()
        self.gateways, self._stack = [], stack
        for _ in range(gateways):
            self.add_gateway(prefix, token)
        self.serving()

    def add_gateway(self, prefix=(), token=()):
        number = 2 + len(self.gateways)
        directory = self.cluster.join(f"gateway{number}", role="gateway", options=token)
        self._stack.callback(remove_runtime, directory)
        host = Host(self._stack, number, self.hub)
        self.gateways.append(Gateway(host, directory, self.protocols, prefix))
        return self.gateways[-1]

    def start_guest(self):
        self.guest = KernelGuest(self.hub, self.base / "guest", 9)
        self.mount_in_guest()

    def serving(self):
        """Wait until a gateway has the floating IP address, and return it."""
        return until(
            lambda: next((gateway for gateway in self.gateways if gateway.serves()), None),
            seconds=60,
            what=f"a gateway serves {SERVICE}",
        )

    def mount_in_guest(self):
        self.serving()
        if "nfs" in self.protocols:
            self.guest.run(f"mount --mkdir -t nfs {SERVICE}:/data /mnt/nfs")
        if "smb" in self.protocols:
            for user in USERS:
                self.mount_smb("data", f"/mnt/smb-{user}", user)

    def mount_smb(self, share, point, user, *more, check=True, server=SERVICE):
        options = [f"user={user},password={PASSWORD},uid={USERS[user]}", CIFS_OPTIONS, *more]
        command = f"mount --mkdir -t cifs -o {','.join(options)} //{server}/{share} {point}"
        return self.guest.run(command, check=check)

    def s3(self, operation, **parameters):
        """Call an S3 operation on the test bucket `data` as the test user `ann`."""
        return self.hub.call(getattr(self._s3_client, operation), Bucket="data", **parameters)

    @functools.cached_property
    def _s3_client(self):
        key = json.loads(self.admin("s3", "key", "create", "--user", USERS["ann"], "--json"))
        return boto3.client(
            "s3",
            endpoint_url=f"http://{SERVICE}:{PORTS['s3']}",
            region_name="us-east-1",
            aws_access_key_id=key["access"],
            aws_secret_access_key=key["secret"],
            config=Config(proxies={}),
        )

    def _configure(self):
        self.admin("gateway", "address", "add", SERVICE)
        if "nfs" in self.protocols:
            self.admin("nfs", "export", "add", self.data, "--to", SUBNET)
        if "smb" in self.protocols:
            self.admin("smb", "share", "add", "data", self.data)
            for user, uid in USERS.items():
                self.admin(
                    "smb", "user", "add", user, "--user", uid, "--password-stdin", input=PASSWORD
                )
