"""The accounts, the client and the cleanup that all tests of the SMB gateway use."""

import contextlib
import os
import select
import shutil
import socket
import socketserver
import threading

import pytest

from cfs.fs.gateway.fuse.attachment import detach, device_of
from cfs.fs.gateway.smb.configuration import runtime_directory
from cfs.fs.gateway.smb.links import MOUNT
from tests.system.cluster import run

MODIFY = "RWXD"
"""The rights that Windows calls Modify. smbcacls's CHANGE also deletes protected children."""
USERS = {"ann": 4001, "bob": 4002}
"""SMB users with uids that have no account on this machine."""
PASSWORD = "correct-horse"


def needs(*programs):
    """Return a mark that skips unless these programs are installed."""
    missing = [name for name in programs if not shutil.which(name, path="/usr/sbin:/usr/bin")]
    return pytest.mark.skipif(bool(missing), reason=f"needs {missing}; see packaging/packages.sh")


def remove_runtime(directory):
    """Remove the dead mount and the files that a killed gateway leaves in /run."""
    runtime = runtime_directory(directory)
    if device_of(str(runtime / MOUNT)):
        detach(str(runtime / MOUNT), lazily=True)
    shutil.rmtree(runtime, ignore_errors=True)


def smbclient(host, port, share, commands, *more, login=f"ann%{PASSWORD}", check=True):
    """Run smbclient commands, and return the completed process."""
    return run(*smbclient_words(host, port, share, login), "-c", commands, *more, check=check)


@contextlib.contextmanager
def at_port_445(host, port):
    """Yield a loopback address whose port 445 leads to a server; smbcacls knows no other port."""

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection((host, port)) as server, contextlib.suppress(OSError):
                other = {server: self.request, self.request: server}
                while ready := select.select(list(other), [], [], 120)[0]:
                    if not (data := ready[0].recv(1 << 16)):
                        return
                    other[ready[0]].sendall(data)

    address = socket.inet_ntoa((127 << 24 | os.getpid() + 256).to_bytes(4, "big"))
    with socketserver.ThreadingTCPServer((address, 445), Relay) as relay:
        threading.Thread(target=relay.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield address
        finally:
            relay.shutdown()


def smbclient_words(host, port, share, login):
    return [
        "smbclient",
        "--configfile=/dev/null",
        "--use-kerberos=off",
        f"--port={port}",
        f"--user={login}",
        f"//{host}/{share}",
    ]
