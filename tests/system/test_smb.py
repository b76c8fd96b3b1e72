"""Samba's own client works through `cfs up --smb`, beside a mount."""

import contextlib
import errno
import json
import os
import random
import re
import signal
import socket
import stat
import subprocess
import sys

import pytest

from cfs.core.meta import acl
from cfs.fs.gateway.smb import forks
from cfs.fs.gateway.smb.configuration import runtime_directory
from cfs.fs.gateway.smb.links import CLIMB_MAX, MOUNT
from cfs.fs.node import processes
from tests.system.cluster import cfs, run, until
from tests.system.conftest import running
from tests.system.samba import (
    MODIFY,
    PASSWORD,
    USERS,
    at_port_445,
    needs,
    remove_runtime,
    smbclient,
    smbclient_words,
)

pytestmark = needs("smbd", "smbclient")
OPTIONS = ("--meta=1", "--storage=1", "--profile=1+0", "--shards=1", "--smb")
HOST, SHARE = "127.0.0.1", "Büro 1"
DIRECTORY = '100%U  "x" ;\n[global]\\'
"""A name full of characters that have a meaning in smb.conf."""


class Office:
    """A cluster with one share and two users."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.admin = ("--dir", cluster.state / "admin")
        self.runtime = runtime_directory(cluster.state / "gateway")
        self.port = int(
            re.search(r"ports = (\d+)", (self.runtime / "samba/smb.conf").read_text())[1]
        )
        self.top = cluster.mount / DIRECTORY
        self.top.mkdir()
        self.top.chmod(0o777)
        cfs("smb", "share", "add", SHARE, self.top, *self.admin)
        for name, uid in USERS.items():
            run(
                sys.executable,
                "-m",
                "cfs.cli.main",
                "smb",
                "user",
                "add",
                name,
                "--user",
                uid,
                "--password-stdin",
                *self.admin,
                input=f"{PASSWORD}\n",
            )
        self.wait_for("blocks available", user="bob")

    def client(self, commands, *more, user="ann", password=PASSWORD, share=SHARE):
        login = f"{user}%{password}"
        done = smbclient(HOST, self.port, share, commands, *more, login=login, check=False)
        return done.stdout + done.stderr

    def wait_for(self, text, **options):
        until(lambda: text in self.client("ls", **options), seconds=60, what=text)

    def status(self):
        return cfs("status", *self.admin, check=False).stdout

    def samba_pids(self):
        home = os.fsencode(self.runtime)
        return {pid for pid, words in processes.command_lines() if home in b" ".join(words)}


@pytest.fixture(scope="module")
def office(tmp_path_factory):
    base = tmp_path_factory.mktemp("smb")
    try:
        with running(base, *OPTIONS) as cluster:
            yield Office(cluster)
    finally:
        remove_runtime(base / "state/gateway")


def test_users_share_files_and_permissions_with_a_mount(office):
    office.client(f"put {__file__} report")
    file = office.top / "report"
    run("cmp", __file__, file)
    assert (file.stat().st_uid, file.stat().st_mode & 0o777) == (USERS["ann"], 0o744)
    file.write_text("changed on the mount")
    assert "changed on the mount" in office.client("get report -", user="bob")
    file.chmod(0o600)
    assert "ACCESS_DENIED" in office.client("get report -", user="bob")


@pytest.mark.parametrize("user", USERS)
def test_a_create_includes_the_dos_attributes_that_samba_sets(office, user, tmp_path):
    (empty := tmp_path / "empty").touch()
    output = office.client(f"put {empty} {user}-file; mkdir {user}-folder", user=user)
    assert "NT_STATUS" not in output
    # A Samba with this option makes a folder under another name, and its rename sets the ctime.
    renames = "vfs mkdir use tmp name" in run("testparm", "-sv", os.devnull).stdout
    for kind, attributes in ("file", "A (20)"), ("folder", "D (10)"):
        found = (office.top / f"{user}-{kind}").stat()
        assert found.st_uid == USERS[user]
        if not (renames and kind == "folder"):
            assert found.st_ctime_ns == found.st_mtime_ns, "a second commit has changed the inode"
        assert f"attributes: {attributes}" in office.client(f"allinfo {user}-{kind}")
    office.client(f"setmode {user}-file +h", user=user)
    assert "attributes: HA (22)" in office.client(f"allinfo {user}-file")


def test_weak_logins_and_malformed_input_are_refused(office):
    assert "LOGON_FAILURE" in office.client("ls", password="wrong")
    assert "ACCESS_DENIED" in office.client("ls", user="", password="")
    assert "NOT_SUPPORTED" in office.client("ls", "--max-protocol=SMB2_10")
    status = f"!smbstatus --configfile={office.runtime}/samba/smb.conf --shares\n"
    words = smbclient_words(HOST, office.port, SHARE, f"ann%{PASSWORD}")
    session = run(*words, "--client-protection=off", input=status, errors="replace")
    assert re.search(rf"{HOST} .* AES-128-GCM", session.stdout)
    for junk in (b"\0\xff\xff\xff", b"\0\0\0\x40\xfeSMB", bytes(range(256))):
        with socket.create_connection((HOST, office.port)) as connection:
            connection.sendall(junk)
    assert "blocks available" in office.client("ls")


def test_snapshots_appear_as_previous_versions(office):
    (office.top / "sub").mkdir()
    scopes = {"first": office.cluster.mount, "second": office.top, "hidden": office.top / "sub"}
    for name, scope in scopes.items():
        (office.top / "sub/plan").write_text(f"{name} draft")
        cfs("snapshot", "create", name, scope, *office.admin)
    (office.top / "sub/plan").write_text("final")
    newer, older = re.findall(r"^@GMT\S+$", office.client("allinfo sub/plan"), re.MULTILINE)
    assert "second draft" in office.client(f"get {newer}/sub/plan -")
    run("rm", "-r", office.top / "sub")
    (office.top / "sub").mkdir()  # Samba 4.17 needs the directory in the live tree
    assert "first draft" in office.client(f"get {older}/sub/plan -")


def test_links_do_not_lead_out_of_a_share(office):
    outside, inner = office.cluster.mount / "outside", office.top / "inner"
    outside.mkdir()
    inner.mkdir()
    inner.chmod(0o777)
    (outside / "file").write_text("not shared")
    cfs("smb", "share", "add", "inner", inner, "--read-only", *office.admin)
    office.wait_for("blocks available", share="inner")
    assert "ACCESS_DENIED" in office.client(f"put {__file__} new", share="inner")
    inner.rmdir()
    inner.symlink_to("../outside")
    assert "NT_STATUS" in office.client("get inner/file -")
    office.wait_for("BAD_NETWORK_NAME", share="inner")
    cfs("smb", "share", "remove", "INNER", "--json", *office.admin)
    shares = json.loads(cfs("smb", "share", "list", "--json", *office.admin).stdout)
    assert [(one["name"], one["path"]) for one in shares] == [
        (SHARE, f"/{DIRECTORY}"),
        ("cfs", "/"),
    ]


def test_links_work_within_a_share_and_never_reach_the_gateways_disk(office, tmp_path):
    (office.top / "linked").mkdir()
    (office.top / "target").write_text("through a link")
    (office.top / "linked/up").symlink_to("../target")
    (office.top / "linked/absolute").symlink_to(tmp_path)
    assert "through a link" in office.client("get linked/up -")
    assert " up " in office.client("ls linked/*")
    mount = office.runtime / MOUNT
    (office.cluster.mount / "highest").symlink_to("../" * CLIMB_MAX)
    assert [entry.name for entry in (mount / "highest").iterdir()] == ["_"]
    for number, target in enumerate((tmp_path, "../" * (CLIMB_MAX + 1), "highest/..")):
        (office.cluster.mount / f"out{number}").symlink_to(target)
        for resolve in (os.stat, os.readlink):  # by the kernel, and by realpath(3)
            with pytest.raises(OSError, match=os.strerror(errno.ELOOP)):
                resolve(mount / f"out{number}")


def test_a_team_edits_each_others_files_below_a_default_acl(office):
    (team := office.top / "team").mkdir(0o700)
    named = tuple((uid, 7) for uid in USERS.values())
    value = acl.to_xattr(acl.Acl(owner=7, group=0, other=0, mask=7, users=named, groups=()))
    for name in acl.ACCESS, acl.DEFAULT:
        os.setxattr(team, name, value)
    for user, commands in ("ann", "mkdir drafts"), ("bob", f"put {__file__} drafts/new"):
        output = office.client(f"cd team; put {__file__} plan; {commands}", user=user)
        assert "NT_STATUS" not in output
    assert (team / "drafts/new").stat().st_mode & 0o777 == 0o770


@pytest.fixture
def address(office):
    with at_port_445(HOST, office.port) as address:
        yield address


@pytest.fixture
def acls(address):
    def smbcacls(user, *words, share=SHARE):
        login = "--configfile=/dev/null", "--use-kerberos=off", f"--user={user}%{PASSWORD}"
        return run("smbcacls", *login, f"//{address}/{share}", *words, check=user == "ann").stdout

    return smbcacls


def may_on_mount(user, folder, script):
    ids = f"--reuid={USERS[user]}", f"--regid={USERS[user]}", "--clear-groups"
    return not run("setpriv", *ids, "sh", "-c", script, cwd=folder, check=False).returncode


def test_windows_permissions_are_kept_and_a_mount_grants_no_more(office, acls):
    def bob_may(script):
        return may_on_mount("bob", folder, script)

    folder, full = office.top / "windows", "ACL:CFS\\ann:ALLOWED/OI|CI/FULL"
    office.client("mkdir windows")
    acls("ann", "windows", "--set", f"{full},ACL:CFS\\bob:ALLOWED/OI|CI/{MODIFY}")
    office.client(f"cd windows; put {__file__} plan; put {__file__} log; put {__file__} old")
    assert bob_may("echo more >>plan && rm old")

    append_only = "ACL:CFS\\bob:ALLOWED/0x0/0x0012008d"
    acls("ann", "windows/log", "--set", f"ACL:CFS\\ann:ALLOWED/0x0/R,{append_only}")
    assert append_only in acls("ann", "windows/log")
    assert "ACCESS_DENIED" in office.client(f"put {__file__} windows/log", user="bob")
    assert bob_may("cat log")
    assert not bob_may("true >log || rm -f log")
    assert "NT_STATUS" not in office.client("rename windows/plan windows/plan2", user="bob")

    acls("ann", "windows/plan2", "--add", "ACL:Unix Group\\gid-4002:DENIED/0x0/0x00010116")
    office.client("del windows/plan2", user="bob")
    assert (folder / "plan2").exists()

    (folder / "log").chmod(0o600)
    assert append_only not in acls("ann", "windows/log")
    assert "ACCESS_DENIED" in office.client("get windows/log -", user="bob")

    (folder := office.top / "posix").mkdir(0o755)
    (folder / "open").touch()
    (folder / "open").chmod(0o777)
    acls("bob", "posix/open", "--chown", "CFS\\bob")
    office.client("del posix/open", user="bob")
    assert (folder / "open").stat().st_uid == 0


def test_an_excluded_user_stays_out_when_a_reader_is_added(office, acls):
    (folder := office.top / "excluded").mkdir(0o755)
    for name in "below", "plain":
        (folder / name).write_text("not for bob")
    for path in folder, folder / "plain":
        os.chown(path, USERS["ann"], USERS["ann"])
        run("setfacl", "-m", f"u:{USERS['bob']}:---", path)
    for name in "excluded", "excluded/plain":
        acls("ann", name, "--numeric", "--add", "ACL:S-1-22-1-4009:0/0/0x001200a9")
    assert "user:4009:r-x" in run("getfacl", folder).stdout
    assert "not for bob" not in office.client("get excluded/below -", user="bob")
    (folder / "plain").rename(office.top / "plain")
    assert "ACCESS_DENIED" in office.client("get plain -", user="bob")
    assert not may_on_mount("bob", office.top, "cat plain || cat excluded/below")


def test_a_change_to_a_folder_reaches_the_files_of_a_mount_unless_they_are_private(office, acls):
    def give_bob(rights):
        words = "--propagate-inheritance", "--modify", f"ACL:CFS\\bob:ALLOWED/OI|CI/{rights}"
        assert not acls("ann", "plans", *words)

    folder = office.top / "plans"
    office.client("mkdir plans")
    own = re.match(r"O:(.*?)G:", acls("ann", "plans", "--sddl"))[1]
    entries = f"(A;OICI;0x1f01ff;;;{own})(A;OICI;0x1301bf;;;{own.rpartition('-')[0]}-9004)"
    acls("ann", "plans", "--sddl", "--set", f"D:PARAI{entries}")
    script = "mkdir -p a/b && touch a/b/deep own && install -m 644 own copy && cp own secret"
    assert may_on_mount("bob", folder, f"{script} && chmod 600 secret")
    give_bob("CHANGE")
    office.client(f"put {__file__} plans/a/between")
    give_bob("READ")
    for name in "own", "copy", "a/b/deep", "a/between":
        assert "ACCESS_DENIED" in office.client(f"put {__file__} plans/{name}", user="bob")
        assert may_on_mount("bob", folder, f"cat {name} && ! true >>{name}")
    assert "ACCESS_DENIED" in office.client("get plans/secret -")


def test_an_administrator_passes_all_permissions_of_one_share_only(office, acls):
    (folder := office.top / "homes").mkdir(0o700)
    for name in "letter", "program", "copied":
        (folder / name).write_text(f"a private {name}")
        (folder / name).chmod(0o4700)
    words = "smb", "share", "add", "homes$", folder, *office.admin
    assert "to everyone, ann (admin)" in cfs(*words, "--admin", "ann").stdout
    office.wait_for("blocks available", share="homes$")
    assert "a private letter" in office.client("get letter -", share="homes$")
    assert "private" not in office.client("get letter -", share="homes$", user="bob")
    assert "private" not in office.client("get homes/letter -")
    acls("ann", "letter", "--chown", "CFS\\bob", share="homes$")
    assert (folder / "letter").stat().st_uid == USERS["bob"]
    office.client(f"put {__file__} program; reput {__file__} copied", share="homes$")
    for name in "program", "copied":
        assert "def test_" in (folder / name).read_text()
        assert not (folder / name).stat().st_mode & stat.S_ISUID
    assert cfs(*words).stdout.endswith(" to everyone\n")
    office.wait_for("ACCESS_DENIED", share="homes$")
    cfs("smb", "share", "remove", "homes$", *office.admin)


def test_unix_names_and_links_can_be_listed_and_deleted(office):
    (folder := office.top / "odd").mkdir()
    folder.chmod(0o777)
    for name in "a:b", "why?", "end.", "old\uf022name":
        (folder / name).write_text(name)
    (folder / "broken").symlink_to("nowhere")
    (folder / "absolute").symlink_to("/nowhere")
    listed = office.client(f"put {__file__} odd/10\uf02230; ls odd/*").split()
    assert {"a\uf022b", "why\uf025", "end\uf029", "old\uf022name", "10\uf02230"} <= set(listed)
    assert (folder / "10:30").exists()
    assert "old\uf022name" in office.client("get odd/old\uf022name -")
    office.client("deltree odd")
    assert not folder.exists()


def test_resource_forks_may_be_large_and_those_of_level_6_are_kept(office, tmp_path):
    (file := office.top / "picture").touch()
    os.chown(file, USERS["ann"], USERS["ann"])
    os.setxattr(file, forks.STREAM, b"an old fork\0")
    assert "an old fork" in office.client("get picture:AFP_Resource -")
    (tmp_path / "in").write_bytes(data := random.Random(1).randbytes(3_000_000))
    office.client(f"lcd {tmp_path}; put in picture:AFP_Resource; get picture:AFP_Resource out")
    assert (tmp_path / "out").read_bytes() == data


def test_finder_information_is_stored(office, tmp_path):
    data = b"AFP\0\0\0\1\0\0\0\0\0\x80\0\0\0" + b"TEXTttxt".ljust(44, b"\0")
    (tmp_path / "in").write_bytes(data)
    office.client(f"lcd {tmp_path}; put in note; put in note:AFP_AfpInfo; get note:AFP_AfpInfo out")
    assert (tmp_path / "out").read_bytes()[16:] == data[16:]


@pytest.mark.acceptance
def test_a_time_machine_share_has_the_size_of_its_limit_and_follows_its_path(office, tmp_path):
    def create():
        folder.mkdir()
        folder.chmod(0o777)

    folder = office.cluster.mount / "backups"
    create()
    cfs("smb", "share", "add", "backups", folder, "--time-machine", "8M", *office.admin)
    office.wait_for("8192 blocks of size 1024", share="backups")
    (tmp_path / "band").write_bytes(bytes(5 << 20))
    assert "NT_STATUS" not in office.client(f"put {tmp_path}/band 0", share="backups")
    assert "DISK_FULL" in office.client(f"put {tmp_path}/band 1", share="backups")
    folder.rename(folder.with_name("backups.old"))
    until(lambda: "SMB share of /backups" in office.status(), seconds=30, what=office.status)
    create()
    until(lambda: "/backups is" not in office.status(), seconds=30, what=office.status)
    assert "NT_STATUS" not in office.client(f"put {__file__} new", share="backups")
    assert (folder / "new").exists()
    cfs("smb", "share", "remove", "backups", *office.admin)


@pytest.mark.acceptance
def test_a_user_gets_further_groups_and_is_not_replaced_by_another_spelling(office):
    def add(*words):
        command = sys.executable, "-m", "cfs.cli.main", "smb", "user", "add", "--password-stdin"
        return run(*command, *words, *office.admin, input=PASSWORD, check=False)

    assert "ann exists with uid 4001" in add("Ann", "--user", 4009).stderr
    assert add("eve", "--user", 4003, "--groups", "5000,5001").returncode == 0
    (office.top / "staff").write_text("for the group")
    os.chown(office.top / "staff", 0, 5001)
    (office.top / "staff").chmod(0o640)
    office.wait_for("blocks available", user="eve")
    assert "for the group" in office.client("get staff -", user="eve")


def test_removing_a_user_ends_only_that_users_sessions(office):
    def connections():
        return run("ss", "-Htn", "state", "established", f"sport = :{office.port}").stdout

    with contextlib.ExitStack() as stack:
        sessions = {}
        for name in USERS:
            words = smbclient_words(HOST, office.port, SHARE, f"{name}%{PASSWORD}")
            session = subprocess.Popen(words, stdin=subprocess.PIPE, bufsize=0)
            sessions[name] = stack.enter_context(session)
            session.stdin.write(f"mkdir {name}\n".encode())
            until((office.top / name).exists, seconds=60, what=f"{name} is logged in")
        assert not cfs("smb", "user", "remove", "bob", "--json", *office.admin).stderr
        until(lambda: len(connections().splitlines()) == 1, seconds=60, what=connections)
        sessions["ann"].communicate(b"mkdir later\n", timeout=60)
    assert (office.top / "later").is_dir()
    assert "LOGON_FAILURE" in office.client("ls", user="bob")
    users = json.loads(cfs("smb", "user", "list", "--json", *office.admin).stdout)
    assert users[0] == {"name": "ann", "uid": 4001, "gid": 4001, "groups": [], "volume": "default"}


@pytest.mark.acceptance
def test_samba_is_restarted_and_never_outlives_the_gateway(office):
    os.kill(int((office.runtime / "samba/state/smbd.pid").read_text()), signal.SIGKILL)
    office.wait_for("blocks available")
    assert SHARE in office.client("", "--list", HOST)  # starts Samba's RPC helpers
    office.client(f"put {__file__} durable")
    assert office.samba_pids()
    office.cluster.kill("gateway")
    until(lambda: not office.samba_pids(), seconds=30, what="Samba exits")
    run("cmp", __file__, office.top / "durable")
    hint = re.search(r"username=(\w+),password=([\w-]+)", office.cluster.up(*OPTIONS).stdout)
    assert "blocks available" in office.client("ls", user=hint[1], password=hint[2], share="cfs")
    cfs("down", "--state", office.cluster.state)
    assert not office.samba_pids()
    assert not office.runtime.exists()
