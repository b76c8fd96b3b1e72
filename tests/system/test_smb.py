"""Samba's own client works through `cfs up --smb`, beside a mount."""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys

import pytest

from cfs.fs.gateway.smb.configuration import runtime_directory
from cfs.fs.gateway.smb.links import CLIMB_MAX, MOUNT
from cfs.fs.node import processes
from tests.system.cluster import cfs, run, until
from tests.system.conftest import running
from tests.system.samba import PASSWORD, USERS, needs, remove_runtime, smbclient, smbclient_words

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
            with pytest.raises(PermissionError):
                resolve(mount / f"out{number}")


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
        cfs("smb", "user", "remove", "bob", "--json", *office.admin)
        until(lambda: len(connections().splitlines()) == 1, seconds=60, what=connections)
        sessions["ann"].communicate(b"mkdir later\n", timeout=60)
    assert (office.top / "later").is_dir()
    assert "LOGON_FAILURE" in office.client("ls", user="bob")
    users = json.loads(cfs("smb", "user", "list", "--json", *office.admin).stdout)
    assert users[0] == {"name": "ann", "uid": 4001, "gid": 4001, "groups": []}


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
