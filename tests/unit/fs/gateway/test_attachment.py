"""Tests of unprivileged mounts through `fusermount3`, with Debian's defaults."""

import errno
import os
import stat
from concurrent.futures import ThreadPoolExecutor

import pytest

from cfs.core.errors import Refused
from cfs.fs.gateway.fuse import attachment
from cfs.fs.gateway.fuse.attachment import MountOptions, detach, others_allowed
from cfs.fs.gateway.fuse.kernel import mountpoint
from tests.system.cluster import until

FUSERMOUNT = """#!/usr/bin/python3
import os, socket, sys
options = sys.argv[sys.argv.index("-o") + 1].split(",") if "-o" in sys.argv else []
if "-u" in sys.argv:
    sys.exit("fusermount3: failed to unmount %s: Device or resource busy" % sys.argv[-1])
if "allow_other" in options:
    sys.exit("fusermount3: option allow_other only allowed if 'user_allow_other' is set")
with socket.socket(fileno=int(os.environ["_FUSE_COMMFD"])) as end:
    socket.send_fds(end, [b"x"], [os.open("/dev/null", os.O_RDWR)])
"""


@pytest.fixture
def user(tmp_path, monkeypatch):
    """Act as an unprivileged user with a fake `fusermount3`; return the fuse.conf path."""
    program = tmp_path / "fusermount3"
    program.write_text(FUSERMOUNT)
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(attachment, "FUSE_CONF", tmp_path / "fuse.conf")
    return tmp_path / "fuse.conf"


@pytest.mark.parametrize(
    ("text", "allowed"),
    [
        (None, False),
        ("", False),
        ("# user_allow_other\n", False),
        ("user_allow_other\n", True),
        ("mount_max = 9\n  user_allow_other # yes", True),
        ("user_allow_others\n", False),
    ],
)
def test_allow_other_requires_user_allow_other(user, text, allowed):
    if text is not None:
        user.write_text(text)
    assert others_allowed() is allowed


def test_an_unprivileged_user_mounts_without_allow_other(user, tmp_path):
    with pytest.raises(Refused, match="user_allow_other"):
        mountpoint.attach(str(tmp_path), MountOptions())
    mounted = mountpoint.attach(str(tmp_path), MountOptions(allow_other=others_allowed()))
    assert stat.S_ISCHR(os.fstat(mounted.device).st_mode)
    mounted.leave()


def test_an_unprivileged_unmount_reports_ebusy(user, tmp_path):
    with pytest.raises(OSError, match="busy") as refused:
        detach(str(tmp_path))
    assert refused.value.errno == errno.EBUSY


def test_a_child_is_listed_while_it_runs(tmp_path):
    children, fifo = set(), tmp_path / "fifo"
    os.mkfifo(fifo)
    with ThreadPoolExecutor() as pool:
        statement = "open(path, 'w').write(str(os.getpid()))"
        call = pool.submit(attachment.run_child, statement, str(fifo), children)
        try:
            listed = until(children.copy, seconds=30, what="the child is listed")
        finally:
            pid = int(fifo.read_text())
    assert (listed, call.result(), children) == ({pid}, 0, set())
