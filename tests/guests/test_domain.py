"""A cluster in an Active Directory domain, with Samba's clients and the Linux kernel's.

The tests share one domain and run in order: the last one leaves it.
"""

import contextlib
import functools
import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cfs.core.api.smb_domain import DEFAULT_IDS
from cfs.fs.gateway.smb.configuration import runtime_directory
from tests.guests import domain, kernel
from tests.guests.domain import DOMAIN_PASSWORD, REALM, Controller, resolving
from tests.guests.gateways import CIFS_OPTIONS, SERVICE, Gateway, Rig
from tests.guests.network import address_of
from tests.guests.servers import CFS
from tests.system.cluster import Cluster, run, until
from tests.system.samba import MODIFY, PASSWORD, needs, remove_runtime

pytestmark = [pytest.mark.acceptance, needs(*domain.PROGRAMS, *kernel.PROGRAMS)]
HOST, SECOND = "files.ad.test", address_of(101)
MEMBERS = {"Team A": ("carol", "dave"), "Interns": ("dave",)}
DOMAIN_USERS = DEFAULT_IDS[0] + 513
WRITER = """
import os, sys, time
folder, name = sys.argv[1:]
for count in range(100_000):
    if os.path.exists("/run/stop"):
        break
    for attempt in range(600):  # a request that is in flight at the failover may fail
        try:
            with open(f"{folder}/{name}-{count}", "w") as file:
                file.write(f"{name} {count}\\n" * 1000)
            break
        except OSError:
            time.sleep(0.1)
    else:
        sys.exit("the share did not come back")
    time.sleep(0.2)
print(count)
"""


class Office(Rig):
    """The rig with a controller, joined to its domain, and a service address at each gateway."""

    def __init__(self, stack, base):
        super().__init__(stack, base, ("smb",), prefix=resolving(base))
        self.stack, self.controller = stack, Controller(stack, self.hub, base)
        accounts = [("user", name) for name in ("carol", "dave", "erin")]
        accounts += [("group", name) for name in MEMBERS]
        self.ids = {
            name: DEFAULT_IDS[0] + self.controller.add(kind, name) for kind, name in accounts
        }
        for group, members in MEMBERS.items():
            self.controller.tool("group", "addmembers", group, ",".join(members))
        self.admin("gateway", "address", "add", SECOND)
        assert not self.domain("join", "ad.test", "--name", "files").returncode

    def domain(self, *args, password=DOMAIN_PASSWORD):
        command = (*CFS, "smb", "domain", *args, "--password-stdin")
        admin = ("--dir", self.cluster.state / "admin")
        prefix = self.controller.resolving
        return self.hub.run(*prefix, *command, *admin, input=password, check=False, timeout=300)

    def client(self, user, commands, *, share="data", address=SERVICE, kerberos=False):
        """Run smbclient as a domain user, or as the local `ann` or `bob`; return its output."""
        options, environment = self._login(user), [f"KRB5_CONFIG={self.controller.kerberos}"]
        if kerberos:
            cache = f"FILE:{self.controller.ticket(user)}"
            options = "--use-kerberos=required", f"--use-krb5-ccache={cache}", f"--realm={REALM}"
            environment.append(f"KRB5CCNAME={cache}")
        done = self.hub.run(
            *("env", *environment, "smbclient", "-s", "/dev/null"),
            *(*options, "-I", address, f"//{HOST}/{share}", "-c", commands),
            input="",
            check=False,
        )
        return done.stdout + done.stderr

    def may(self, user, commands, **options):
        return "NT_STATUS" not in self.client(user, commands, **options)

    def acls(self, user, *words):
        login = self._login(user)
        return self.hub.run(
            "smbcacls", "-s", "/dev/null", *login, f"//{SERVICE}/data", *words
        ).stdout

    def may_on_mount(self, user, script):
        groups = [DOMAIN_USERS, *(self.ids[group] for group in MEMBERS if user in MEMBERS[group])]
        ids = f"--reuid={self.ids[user]}", f"--regid={DOMAIN_USERS}"
        command = "setpriv", *ids, f"--groups={','.join(map(str, groups))}", "sh", "-c", script
        return not run(*command, cwd=self.data, check=False).returncode

    def problems(self):
        return "\n".join(json.loads(self.admin("status", "--json", check=False))["problems"])

    def with_samba(self):
        """Return the gateway that runs Samba."""
        running = (g for g in self.gateways if "smbd" in g.host.run("ss", "-Hltnp").stdout)
        return next(running)

    def _login(self, user):
        local = user in {"ann", "bob"}
        login = f"{user}%{PASSWORD}" if local else f"OFFICE\\{user}%{DOMAIN_PASSWORD}"
        return "--use-kerberos=off", f"--user={login}"


@pytest.fixture(scope="module")
def office(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Office(stack, tmp_path_factory.mktemp("domain"))


def owner(path):
    return path.stat().st_uid, path.stat().st_gid


def test_the_first_kerberos_login_gets_the_users_groups(office):
    """This runs first, because an NTLM login puts the groups into Samba's cache."""
    folder = office.data / "team"
    folder.mkdir()
    shutil.chown(folder, group=office.ids["Team A"])
    folder.chmod(0o770)
    assert not office.client("carol", "mkdir team/first", kerberos=True)
    assert (folder / "first").is_dir()


def test_domain_users_and_local_users_sign_in_at_both_gateways(office):
    for address in SERVICE, SECOND:
        for user, kerberos in ("carol", True), ("dave", False):
            assert office.may(user, f"mkdir {user}{address}", address=address, kerberos=kerberos)
            assert owner(office.data / f"{user}{address}") == (office.ids[user], DOMAIN_USERS)
        assert office.may("ann", f"mkdir ann{address}", address=address)
        assert owner(office.data / f"ann{address}") == (4001, 4001)
    status = json.loads(office.admin("smb", "domain", "status", "--json"))
    assert (status["name"], status["controller"]) == ("OFFICE", "dc.ad.test")


def test_the_secrets_are_in_no_log_and_no_answer(office):
    assert "check the user" in office.domain("join", "ad.test", password="wrong").stderr
    database = runtime_directory(office.with_samba().directory) / "samba/private/secrets.tdb"
    assert not database.parent.stat().st_mode & 0o077
    password = run("tdbdump", "-k", "SECRETS/MACHINE_PASSWORD/OFFICE", database).stdout[:40]
    assert len(password) == 40
    audit = office.admin("admin", "audit", "--json")
    assert "smb_domain_join" in audit
    texts = [audit, office.admin("status", "--json", check=False)]
    texts += [path.read_text(errors="replace") for path in office.base.glob("*.log")]
    texts += [gateway.log.read_text(errors="replace") for gateway in office.gateways]
    for secret in DOMAIN_PASSWORD, password, "MACHINE_PASSWORD":
        assert not any(secret in text for text in texts)


def test_a_share_admits_only_its_allow_lists(office):
    lists = "--allow", "office\\Team A,ann,OFFICE\\typo", "--allow-read", "OFFICE\\erin"
    office.admin("smb", "share", "add", "team", office.data, *lists)
    for user in "carol", "ann":
        assert office.may(user, "mkdir listed; rmdir listed", share="team")
    assert office.may("erin", "ls", share="team", kerberos=True)
    assert not office.may("erin", "mkdir listed", share="team")
    for user in "bob", "Administrator":
        assert "tree connect failed: NT_STATUS_ACCESS_DENIED" in office.client(
            user, "ls", share="team"
        )
    until(lambda: "OFFICE\\typo" in office.problems(), seconds=60, what=office.problems)
    office.admin("smb", "share", "remove", "team")


def test_smb_enforces_a_groups_denial_exactly_and_a_mount_cautiously(office):
    (office.data / "plans").mkdir(0o700)
    office.acls("Administrator", "plans", "--chown", "OFFICE\\Administrator")
    entries = (
        "ACL:OFFICE\\Interns:DENIED/OI|CI/0x00010116",
        "ACL:BUILTIN\\Administrators:ALLOWED/OI|CI/FULL",
        f"ACL:OFFICE\\Team A:ALLOWED/OI|CI/{MODIFY}",
    )
    office.acls("Administrator", "plans", "--set", ",".join(entries))
    assert office.may("carol", f"put {__file__} plans/a")
    assert {entry.lower() for entry in entries} <= set(
        office.acls("carol", "plans").lower().splitlines()
    )
    assert office.may("dave", "get plans/a /dev/null")
    assert office.may_on_mount("dave", "cat plans/a")
    assert office.may_on_mount("carol", "echo >>plans/a")
    for command in f"put {__file__} plans/a", "del plans/a", "mkdir plans/b":
        assert not office.may("dave", command)
    assert not office.may_on_mount("dave", "echo >>plans/a || rm -f plans/a || mkdir plans/b")
    assert not office.may("erin", "get plans/a /dev/null")
    assert not office.may_on_mount("erin", "cat plans/a || ls plans")


def test_two_users_share_a_folder_through_two_gateways_while_one_is_killed(office):
    assert office.may("carol", "mkdir shared")
    office.acls("carol", "shared", "--set", f"ACL:OFFICE\\Team A:ALLOWED/OI|CI/{MODIFY}")
    holders = json.loads(office.admin("gateway", "address", "list", "--json"))
    assert len({row["gateway"] for row in holders}) == 2
    guest = kernel.KernelGuest(office.hub, office.base / "guest", 9)
    kerberos = f"KRB5_CONFIG={office.controller.kerberos} KRB5CCNAME=FILE:/run/carol"
    ntlm = f"user=dave,domain=OFFICE,password='{DOMAIN_PASSWORD}'"
    guest.run(f"""
        echo '{DOMAIN_PASSWORD}' | {kerberos} kinit carol
        echo 'create cifs.spnego * * /usr/bin/env {kerberos} /usr/sbin/cifs.upcall %k' >/run/upcall
        mount --bind /run/upcall /etc/request-key.d/cifs.spnego.conf
        mount --mkdir -t cifs -o sec=krb5,ip={SERVICE},{CIFS_OPTIONS} //{HOST}/data /mnt/carol
        mount --mkdir -t cifs -o {ntlm},{CIFS_OPTIONS} //{SECOND}/data /mnt/dave
    """)
    folder, users = office.data / "shared", ("carol", "dave")

    def wait_for_progress():
        for user in users:
            goal = len(list(folder.glob(f"{user}-*"))) + 5
            until(lambda name=f"{user}-{goal}": (folder / name).exists(), seconds=120, what=user)

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(guest.python, WRITER, f"/mnt/{u}/shared", u) for u in users]
        try:
            wait_for_progress()
            victim, killed = office.with_samba(), time.monotonic()
            victim.kill()
            wait_for_progress()
            print(f"both users had written five more files after {time.monotonic() - killed:.0f} s")
        finally:
            guest.run("touch /run/stop")
        counts = [int(writer.result().stdout) for writer in writers]
    for user, other, count in zip(users, reversed(users), counts, strict=True):
        for number in range(count):
            file = folder / f"{user}-{number}"
            assert file.read_text() == f"{user} {number}\n" * 1000
            assert owner(file) == (office.ids[user], DOMAIN_USERS)
        guest.run(f"cd /mnt/{other}/shared; echo edited >{user}-0; rm {user}-{count - 1}")
        assert (folder / f"{user}-0").read_text() == "edited\n"
    assert not office.may("erin", "ls shared/*")
    guest.cut_power()
    victim.start()


def test_a_controller_that_is_down_is_a_problem_and_local_users_keep_working(office):
    office.controller.host.ip("link set eth0 down")
    until(lambda: "no controller of" in office.problems(), seconds=120, what=office.problems)
    assert office.may("ann", "ls")
    (victim := office.with_samba()).kill()
    until(lambda: office.may("ann", "ls"), seconds=90, what="a failover without a controller")
    victim.start()
    until(lambda: "no controller of" in office.problems(), seconds=60, what=office.problems)
    office.controller.host.ip("link set eth0 up")
    until(lambda: office.may("carol", "ls shared/*"), seconds=120, what="domain users sign in")
    until(lambda: "domain" not in office.problems(), seconds=60, what=office.problems)


def test_a_restored_cluster_has_the_same_users_and_permissions(office):
    backup, key = office.base / "backup", office.base / "master.key"
    shutil.copy(office.cluster.state / "meta1/master.key", key)
    office.admin("backup", "create", backup, timeout=300)
    base = office.base / "restored"
    copy = Cluster(base / "state", base / "mnt", functools.partial(office.hub.run, *CFS))
    office.stack.callback(copy.down)
    copy.up("--meta=1", "--storage=1", "--profile=1+0", "--shards=2")
    copy.cfs("umount", copy.mount)
    admin = "--dir", copy.state / "admin"
    copy.cfs("backup", "restore", backup, "--master-key", key, *admin, timeout=300)
    directory = copy.join("gateway", role="gateway")
    office.stack.callback(remove_runtime, directory)
    gateway = Gateway(office.hub, directory, ("smb",), office.controller.resolving)
    address = office.hub.address
    listing = functools.partial(office.client, "dave", "ls", address=address, kerberos=True)
    until(lambda: "blocks available" in listing(), seconds=30, what=listing)
    assert not office.client("carol", "mkdir plans/restored", address=address, kerberos=True)
    assert not office.may("erin", "ls plans/*", address=address)
    assert not office.may("dave", "del plans/a", address=address)
    assert office.may("carol", "del plans/a", address=address)
    with copy.mounted(base / "check") as mount:
        assert owner(mount / "data/plans/restored") == (office.ids["carol"], DOMAIN_USERS)
    gateway.stop()
    copy.down()


def test_a_new_join_repairs_the_machine_account_and_a_leave_deletes_it(office):
    office.controller.tool("user", "setpassword", "FILES$", f"--newpassword={DOMAIN_PASSWORD}")
    office.controller.stop()
    office.controller.start()
    until(lambda: "rejects the machine" in office.problems(), seconds=120, what=office.problems)
    joined = office.domain("join", "ad.test")
    assert (joined.returncode, joined.stderr) == (0, "")
    assert "blocks available" in office.client("carol", "ls")
    assert "blocks available" in office.client("carol", "ls plans/*", kerberos=True)
    assert office.domain("leave", password="wrong").returncode
    assert office.may("carol", "ls")
    assert office.domain("leave").stdout == f"left {REALM}\n"
    assert "FILES" not in office.controller.tool("computer", "list")
    until(lambda: office.may("ann", "ls"), seconds=60, what="local users sign in")
    assert "LOGON_FAILURE" in office.client("carol", "ls")
    assert "domain" not in office.problems()
