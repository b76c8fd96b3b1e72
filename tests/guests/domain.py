"""An Active Directory domain for the gateway rig: Samba as a controller and DNS server.

192.0.2.5 is the controller. Programs that need its DNS run behind `resolving`, in a mount namespace
with a private resolv.conf.
"""

import re
from pathlib import Path

from tests.guests.network import Host, address_of, kill
from tests.system.cluster import RELEASE_MOUNTS, until

REALM, SHORT_NAME = "AD.TEST", "OFFICE"
DOMAIN_PASSWORD = "Only for 100% of this test"
PROGRAMS = ("samba", "samba-tool", "winbindd", "kinit", "smbcacls")
_NUMBER = 5


def resolving(base: Path):
    """Return the start of a command line whose program asks the controller for names."""
    files = {
        "resolv.conf": f"nameserver {address_of(_NUMBER)}\noptions timeout:1 attempts:1\n",
        "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
    }
    script = ""
    for name, text in files.items():
        (base / name).write_text(text)
        script += f"mount --bind {base / name} /etc/{name}\n"
    return ("unshare", "--mount", "sh", "-ec", f'{RELEASE_MOUNTS}\n{script}exec "$@"', "-")


class Controller:
    """A domain controller, with all its files below `base`."""

    def __init__(self, stack, hub: Host, base: Path):
        self.host, self._hub = Host(stack, _NUMBER, hub), hub
        self._home = home = base / "controller"
        self.resolving = resolving(base)
        self.kerberos = base / "krb5.conf"
        self.kerberos.write_text(
            f"[libdefaults]\ndefault_realm = {REALM}\ndns_canonicalize_hostname = false\n"
            f"rdns = false\n[realms]\n{REALM} = {{\nkdc = {self.host.address}\n}}\n"
        )
        home.mkdir()
        (home / "empty.conf").touch()
        self._private(
            "samba-tool",
            "domain",
            "provision",
            f"--configfile={home}/empty.conf",
            f"--targetdir={home}",
            f"--realm={REALM}",
            f"--domain={SHORT_NAME}",
            "--host-name=dc",
            f"--host-ip={self.host.address}",
            f"--adminpass={DOMAIN_PASSWORD}",
            "--option=dns forwarder=",
            "--option=server services=-dnsupdate -kcc -drepl -ntp_signd -nbt",
            start=False,
        )
        self.start()

    def start(self):
        log = self._home / "output.log"
        options = ("--foreground", "--no-process-group", "--model=single", "--debug-stdout")
        self._process = self._private("samba", self._configuration, *options, start=log)
        until(
            lambda: all(map(self.host.listens, (53, 88, 135, 389, 445))),
            seconds=120,
            what=log.read_text,
        )

    def stop(self):
        kill(self._process)

    def tool(self, *args):
        """Run `samba-tool` on the controller's database, and return its output."""
        return self._private("samba-tool", *args, self._configuration, start=False).stdout

    def add(self, kind, name):
        """Create a `user` or a `group`, and return its RID."""
        self.tool(kind, "add", name, *[DOMAIN_PASSWORD] * (kind == "user"))
        return int(re.search(r"objectSid: S.*-(\d+)", self.tool(kind, "show", name))[1])

    def ticket(self, user):
        """Sign a user in, and return the path of the credential cache."""
        cache = self._home.parent / f"{user}.ccache"
        environment = (f"KRB5_CONFIG={self.kerberos}", f"KRB5CCNAME={cache}")
        self._hub.run("env", *environment, "kinit", user, input=DOMAIN_PASSWORD)
        return cache

    @property
    def _configuration(self):
        return f"--configfile={self._home}/etc/smb.conf"

    def _private(self, *command, start):
        """Run a program of the controller where it cannot touch this machine's own Samba."""
        hide = "for d in /run /var/lib/samba /var/log/samba; do mount -t tmpfs tmpfs $d; done"
        script = f'{hide}; mkdir /run/samba; exec "$@"'
        # Its helpers leave the process group, but end with the PID namespace.
        apart = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
        words = (*self.resolving, *apart, "sh", "-ec", script, "-", *command)
        return self.host.start(*words, log=start) if start else self.host.run(*words, timeout=600)
