"""Two SMB gateways act as one server, and what they acknowledge survives them."""

import contextlib
import random
import subprocess
import time

import pytest

from cfs.core.api.smb import POLL_S
from tests.guests.gateways import SERVICE, Rig
from tests.system.cluster import paused, until
from tests.system.samba import PASSWORD, needs, smbclient, smbclient_words

pytestmark = [pytest.mark.acceptance, needs("smbd", "smbclient")]


@pytest.fixture(scope="module")
def rig(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        rig = Rig(stack, tmp_path_factory.mktemp("smb"), ("smb",))
        yield rig
        for gateway in rig.gateways:
            assert "Traceback" not in gateway.log.read_text()


def client(rig, address, commands):
    done = rig.hub.call(smbclient, address, 445, "data", commands, check=False)
    return done.stdout + done.stderr


def roles(rig):
    """Wait until both gateways serve the share; return the one that runs Samba, then the other."""
    for gateway in rig.gateways:
        wait_for_share(rig, gateway.host.address)
    return sorted(rig.gateways, key=lambda one: "smbd" not in one.host.run("ss", "-Htlp").stdout)


def wait_for_share(rig, address):
    until(lambda: "blocks" in client(rig, address, "ls"), seconds=90, what=f"SMB at {address}")


@contextlib.contextmanager
def session(rig, address):
    """Keep smbclient connected; yield a function that sends it a command and awaits some output."""
    words = ["stdbuf", "-oL", *smbclient_words(address, 445, "data", f"ann%{PASSWORD}")]
    log = rig.base / f"session-{address}.log"
    with log.open("wb") as output:
        options = {"stdin": subprocess.PIPE, "stdout": output, "stderr": output, "bufsize": 0}
        process = rig.hub.call(subprocess.Popen, words, **options)

    def send(command, expected, meanwhile=lambda: None):
        start = len(log.read_text())
        process.stdin.write(f"{command}\n".encode())
        until(
            lambda: (meanwhile(), expected in log.read_text()[start:])[1],
            seconds=60,
            what=log.read_text,
        )

    with process:
        try:
            yield send
        finally:
            process.kill()


def test_share_modes_and_notifications_hold_across_gateways(rig):
    first, second = (gateway.host.address for gateway in roles(rig))
    client(rig, first, f"put {__file__} budget; mkdir watched")
    for holder, other in (first, second), (second, SERVICE):
        with session(rig, holder) as send:
            send("open budget", "for read/write fnum")
            assert "SHARING_VIOLATION" in client(rig, other, "del budget")
    with session(rig, second) as send:
        send("notify watched", "news", lambda: client(rig, first, f"put {__file__} watched/news"))


def test_restarting_the_other_gateway_closes_no_open_file(rig):
    server, standby = roles(rig)
    client(rig, server.host.address, f"put {__file__} held")
    with session(rig, server.host.address) as send:
        send("open held", "for read/write fnum")
        standby.stop()
        standby.start()
        assert roles(rig) == [server, standby]
        assert "SHARING_VIOLATION" in client(rig, standby.host.address, "del held")


@pytest.mark.parametrize("failure", ["kill", "cut_power"])
def test_acknowledged_changes_survive_the_gateway(rig, failure):
    server, standby = roles(rig)
    data, source = random.Random(failure).randbytes(40_000), rig.base / failure
    source.write_bytes(data)
    (zero := rig.base / "zero").touch()
    commands = (
        f"mkdir {failure}; cd {failure}; put {source} old; put {source} empty; scopy old copy; "
        f"del old; rename copy new; put {zero} empty; utimes new -1 -1 2001:02:03-04:05:06 -1"
    )
    assert "NT_STATUS" not in client(rig, standby.host.address, commands)
    getattr(server, failure)()
    try:
        folder = rig.data / failure
        assert {p.name: p.read_bytes() for p in folder.iterdir()} == {"new": data, "empty": b""}
        assert (folder / "new").stat().st_mtime < 10**9
        for address in standby.host.address, SERVICE:
            wait_for_share(rig, address)
    finally:
        server.start()
    assert roles(rig) == [standby, server]


def test_a_gateway_that_returns_from_a_stall_drops_the_files_that_it_held(rig):
    server, standby = roles(rig)
    client(rig, server.host.address, f"put {__file__} ledger")
    with session(rig, server.host.address) as send:
        send("open ledger", "for read/write fnum")
        with paused(server.process.pid):
            wait_for_share(rig, standby.host.address)
            assert "NT_STATUS" not in client(rig, standby.host.address, "rename ledger taken")
        send("mkdir late", "NT_STATUS")
    assert not (rig.data / "late").exists()
    assert roles(rig) == [standby, server]


@pytest.mark.parametrize("moment", ["after connecting", "before an election"])
def test_samba_closes_the_files_of_a_hung_forwarder_and_no_others(rig, moment):
    server, standby = roles(rig)
    own, address = server.host.address, standby.host.address
    client(rig, own, f"put {__file__} moved; put {__file__} stayed")
    with session(rig, own) as send_direct, contextlib.ExitStack() as stack:
        send_direct("open stayed", "for read/write fnum")
        stack.enter_context(session(rig, address))("open moved", "for read/write fnum")
        if moment == "before an election":
            time.sleep(3 * POLL_S)
        with paused(standby.process.pid):
            assert "SHARING_VIOLATION" in client(rig, own, "del moved")
            if moment == "before an election":
                rig.restart_meta()
            until(
                lambda: "NT_STATUS" not in client(rig, own, "del moved"), seconds=60, what="a close"
            )
            assert "SHARING_VIOLATION" in client(rig, own, "del stayed")
