"""Tests which process sessions count as part of the program whose lock they have inherited."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from cfs.core import levels
from cfs.core.api.meta import LockKind
from cfs.core.ledger import Ledger
from cfs.core.meta.records import Range
from cfs.fs.client.inodes.owner_locks import OwnerLocks
from cfs.fs.client.numbers import inode_of
from cfs.fs.client.programs import Programs
from cfs.fs.gateway.fuse.kernel import heirs

HOLDER, OTHER = 1 << 30, 1 << 29
DAEMON = """
import os, sys
if not os.fork():
    os.closerange(3, 1000)
    print(os.getpid(), flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize(
    ("case", "is_heir"),
    [
        ("the daemon calls", True),
        ("its child calls", True),
        ("nothing is inherited", False),
        ("the lock is shared", False),
        ("another program has the file open", True),
        ("it locks through a second handle of the holder", True),
        ("it has opened the file itself", False),
        ("it locks through another program's handle", False),
        ("the lock has another mode", False),
        ("ANCESTORS_MAX", False),
        ("DESCRIPTORS_MAX", False),
        ("HEIRS_MAX", False),
    ],
)
def test_a_session_with_the_handle_of_an_exclusive_lock_is_its_heir(
    case, is_heir, tmp_path, monkeypatch
):
    limits = {"ANCESTORS_MAX": 1, "DESCRIPTORS_MAX": 3, "HEIRS_MAX": 0}
    if case in limits:
        monkeypatch.setattr(heirs, case, limits[case])
    with (tmp_path / "lock").open("w") as lock:
        status, record = os.fstat(lock.fileno()), OwnerLocks(HOLDER)
        kind = LockKind.READ if case == "the lock is shared" else LockKind.WRITE
        record.ranges, record.fhs = (Range(0, 1, kind, 0),), {5}
        file = SimpleNamespace(ino=inode_of(status.st_ino))
        programs = Programs(Ledger(), levels.newest, lambda *_: None)
        programs.locked(HOLDER, file.ino, record)
        flags = os.O_RDONLY if case == "the lock has another mode" else os.O_WRONLY
        handles = SimpleNamespace(
            files={5: SimpleNamespace(file=file, flags=flags, program=HOLDER)}
        )
        device = f"{os.major(status.st_dev)}:{os.minor(status.st_dev)}"
        table = heirs.Heirs(handles, programs, lambda: device)
        with subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", DAEMON],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=() if case == "nothing is inherited" else (lock.fileno(),),
            start_new_session=True,
        ) as daemon:
            child = int(daemon.stdout.readline())
            caller = daemon.pid if case == "the daemon calls" else child
            expected = HOLDER if is_heir else daemon.pid
            openers = {"another program": OTHER, "of the holder": HOLDER, "itself": daemon.pid}
            for program in (program for words, program in openers.items() if words in case):
                handles.files[6] = SimpleNamespace(file=file, flags=flags, program=program)
            assert table.program_of(daemon.pid, caller, 1, 6 * ("locks" in case)) == expected
            programs.unlocked(HOLDER, record)
            assert table.program_of(daemon.pid, caller, 2) == expected
