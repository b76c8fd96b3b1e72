"""Creates and deletes the cluster's machine account with Samba's `net`, on this machine.

The domain administrator's password reaches `net` through a pipe and goes no further. Samba's state
is in a private temporary directory, in memory if possible.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from cfs.core.api.smb_domain import Domain, check_names
from cfs.core.errors import Refused
from cfs.fs.display.escaping import one_line
from cfs.fs.gateway.smb.domain import settings

TIMEOUT_S = 120.0
_PATH = "/usr/sbin:/usr/bin"
_PACKAGES = {"net": "samba-common-bin", "tdbdump": "tdb-tools"}
_MEMORY = Path("/dev/shm")  # noqa: S108 - only the parent of a private directory
_DIRECTORIES = ("private dir", "lock directory", "state directory", "cache directory")


class Login(NamedTuple):
    """A domain account that may create and delete computers."""

    user: str
    password: str


def check_machine() -> None:
    """Raise Refused unless this machine has the programs that join and leave a domain."""
    if missing := [name for tool, name in _PACKAGES.items() if not shutil.which(tool, path=_PATH)]:
        raise Refused(
            "this command needs packages that are not installed: run "
            f"'apt-get install --no-install-recommends {' '.join(missing)}'"
        )


def join(realm: str, computer: str, ids: tuple[int, int], login: Login, unit: str = "") -> Domain:
    """Create a machine account, or give the existing one a new password. Raises Refused.

    `unit` is the organizational unit of a new account.
    """
    with _session(realm, computer) as session:
        name = session.short_name()
        if name == computer:
            raise Refused(f"{computer} is the domain's own name; choose another --name")
        session.configure(name)
        session.net(
            f"join {realm}",
            "ads",
            "join",
            "--no-dns-updates",
            f"dnshostname={computer}.{realm}".lower(),
            *([f"createcomputer={unit}"] if unit else []),
            login=login,
        )
        sid = session.net("read the domain's SID", "getdomainsid").split()[-1]
        secrets = session.run("read the machine account", "tdbdump", f"{session.home}/secrets.tdb")
    return Domain(
        realm=realm,
        name=name,
        sid=sid,
        computer=computer,
        first_id=ids[0],
        last_id=ids[1],
        secrets=secrets.encode(),
    )


def leave(domain: Domain, login: Login) -> None:
    """Delete a machine account, or disable it if `login` may do no more. Raises Refused."""
    with _session(domain.realm, domain.computer) as session:
        session.configure(domain.name)
        session.net("prepare Samba", "setdomainsid", domain.sid)
        session.net(f"delete {domain.computer} from {domain.realm}", "ads", "leave", login=login)


class _Session:
    """A Samba configuration that lasts for one command."""

    def __init__(self, home: Path, realm: str, computer: str) -> None:
        self.home = home
        self._realm, self._computer = realm, computer
        (home / "krb5.conf").write_text(settings.kerberos(realm))
        self.configure(realm.partition(".")[0][:15])

    def configure(self, name: str) -> None:
        text = settings.MEMBER.format(realm=self._realm, name=name, computer=self._computer)
        text += "".join(f"{setting} = {self.home}\n" for setting in _DIRECTORIES)
        (self.home / "smb.conf").write_text(f"[global]\ndisable netbios = yes\n{text}")

    def short_name(self) -> str:
        try:
            answer = self.net("find a controller", "ads", "lookup")
        except Refused:
            answer = ""
        if found := re.search(r"^Pre-Win2k Domain:\s*([\w.-]+)$", answer, re.MULTILINE):
            return found[1].upper()
        raise Refused(
            f"no controller of {self._realm} answers: check the name, and that this machine's DNS "
            f"server knows _ldap._tcp.dc._msdcs.{self._realm.lower()}"
        )

    def net(self, goal: str, *arguments: str, login: Login | None = None) -> str:
        options = [f"--configfile={self.home}/smb.conf"]
        options += [f"--user={login.user}"] if login else []
        return self.run(goal, "net", *options, *arguments, password=login.password if login else "")

    def run(self, goal: str, *command: str, password: str = "") -> str:
        environment = {"PATH": _PATH, "KRB5_CONFIG": f"{self.home}/krb5.conf", "LANG": "C.UTF-8"}
        try:
            done = subprocess.run(  # noqa: S603
                command,
                input=f"{password}\n",
                env=environment | ({"PASSWD_FD": "0"} if password else {}),
                capture_output=True,
                encoding="utf-8",
                errors="replace",
                timeout=TIMEOUT_S,
                check=False,
                start_new_session=True,
            )
        except subprocess.TimeoutExpired:
            raise Refused(f"cannot {goal}: no answer in {TIMEOUT_S:.0f} s; try again") from None
        if done.returncode:
            output = done.stdout if command[0] == "net" and done.stdout.strip() else done.stderr
            last = (output.strip().splitlines() or ["no message"])[-1]
            reason = one_line(re.sub(r"^Failed to \w+ domain: ", "", last).rstrip("."))
            advice = "; check the user, the password and this machine's clock" if password else ""
            raise Refused(f"cannot {goal}: {reason}{advice}")
        return done.stdout


@contextlib.contextmanager
def _session(realm: str, computer: str) -> Iterator[_Session]:
    check_names(realm, computer)
    with tempfile.TemporaryDirectory(dir=_MEMORY if _MEMORY.is_dir() else None) as home:
        yield _Session(Path(home), realm, computer)
