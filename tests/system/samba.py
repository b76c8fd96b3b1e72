"""The accounts, the client and the cleanup that all tests of the SMB gateway use."""

import shutil

import pytest

from cfs.fs.gateway.fuse.attachment import detach, device_of
from cfs.fs.gateway.smb.configuration import runtime_directory
from cfs.fs.gateway.smb.links import MOUNT
from tests.system.cluster import run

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


def smbclient_words(host, port, share, login):
    return [
        "smbclient",
        "--configfile=/dev/null",
        "--use-kerberos=off",
        f"--port={port}",
        f"--user={login}",
        f"//{host}/{share}",
    ]
