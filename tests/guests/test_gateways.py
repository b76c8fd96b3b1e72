"""The Linux kernel's NFS and CIFS clients work beside a mount and S3, and survive a gateway.

CFS_GUEST_CUT=1               small sizes, for a run of a few minutes
CFS_CTHON04=/path/of/cthon04  also run this Connectathon suite, already built
"""

import contextlib
import fcntl
import hashlib
import itertools
import os
import random
import shutil
import sqlite3
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.guests import kernel
from tests.guests.gateways import SERVICE, Rig
from tests.system.cluster import run, until
from tests.system.samba import USERS, needs, smbclient

pytestmark = [pytest.mark.acceptance, needs(*kernel.PROGRAMS, "smbd")]
CUT = bool(os.environ.get("CFS_GUEST_CUT"))
LISTED = 1500 if CUT else 100_000
LARGE_MIB = 16 if CUT else 4096
TREE = Path(__file__).parents[2] / ("cfs/core/code" if CUT else "cfs/core")
LONG_S = 3600
FAILOVER_S = 10
both = pytest.mark.parametrize("protocol", ["nfs", "smb"])

LOCK = """
import fcntl, os, sys, time
file = os.open(sys.argv[1], os.O_RDWR)
try:
    fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 10, int(sys.argv[2]))
except (BlockingIOError, PermissionError):
    print("busy")
else:
    print("granted")
"""
HOLD = """
import fcntl, os, sys, time
if os.fork() == 0:
    file = os.open(sys.argv[1], os.O_RDWR)
    fcntl.lockf(file, fcntl.LOCK_EX, 10, 0)
    print(os.getpid(), flush=True)
    os.closerange(1, 3)
    time.sleep(3600)
"""
LOAD = """
import os, random, sys, time
top, stop, pause, names = sys.argv[1:]
os.chdir(top)
with open("stream", "wb", buffering=0) as stream:
    for count in range(100_000):
        if os.path.exists(stop):
            break
        block = random.Random(count).randbytes(20_000)
        assert stream.write(block) == len(block)
        if names == "True":
            os.mkdir("draft")
            with open("draft/file", "xb") as file:
                file.write(block)
            os.rename("draft/file", str(count))
            os.rmdir("draft")
        elif count % 5 and os.path.exists(pause):  # CIFS reopens for a write, not for an fsync
            os.mkdir(f"{stop}-paused")  # not on the share, where the call could be in flight
            while os.path.exists(pause):
                time.sleep(0.2)
        if count % 5 == 0:
            os.fsync(stream.fileno())
    os.fsync(stream.fileno())
print(count)
"""


@pytest.fixture(scope="module")
def rig(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        rig = Rig(stack, tmp_path_factory.mktemp("rig"))
        rig.start_guest()
        yield rig


class Folder:
    """A new test directory, with its paths on the FUSE mount and on the NFS or SMB client."""

    def __init__(self, rig, protocol):
        self._guest, self._protocol = rig.guest, protocol
        self.local = Path(tempfile.mkdtemp(dir=rig.data))
        os.chown(self.local, USERS["ann"], USERS["ann"])
        self.local.chmod(0o777)

    def remote(self, user="ann", protocol=None):
        point = "nfs" if (protocol or self._protocol) == "nfs" else f"smb-{user}"
        return f"/mnt/{point}/{self.local.name}"

    def run(self, script, user="ann", **options):
        return self._guest.run(f"cd {self.remote(user)}; {script}", uid=USERS[user], **options)

    def create_lock_file(self):
        (self.local / "lock").write_bytes(bytes(100))
        (self.local / "lock").chmod(0o666)

    def hold_lock(self):
        """Lock bytes 0 to 9 in the guest, waiting if necessary, and return the holder's pid."""
        return int(self._guest.python(HOLD, f"{self.remote()}/lock", uid=USERS["ann"]).stdout)

    def try_lock(self, through, offset=5):
        if through == "mount":
            done = run("python3", "-ISc", LOCK, self.local / "lock", offset)
        else:
            path = f"{self.remote('bob', through)}/lock"
            done = self._guest.python(LOCK, path, offset, uid=USERS["bob"])
        return done.stdout.strip() == "granted"


@both
def test_changes_by_a_mount_and_s3_are_seen_at_the_next_open(rig, protocol):
    folder = Folder(rig, protocol)
    for text in ("one", "two", "longer", "1"):
        (folder.local / "file").write_text(text)
        assert folder.run("cat file").stdout == text
    key = f"{folder.local.name}/object"
    for text in ("first", "again"):
        rig.s3("put_object", Key=key, Body=text.encode())
        assert folder.run("cat object").stdout == text
    folder.run("printf ' and more' >>object")
    assert rig.s3("get_object", Key=key)["Body"].read() == b"again and more"
    assert (folder.local / "object").read_text() == "again and more"


@both
def test_two_users_have_the_permissions_of_a_mount(rig, protocol):
    folder = Folder(rig, protocol)
    folder.run("echo secret >file")
    file = folder.local / "file"
    mode = 0o644 if protocol == "nfs" else 0o744
    assert (file.stat().st_uid, file.stat().st_mode & 0o777) == (USERS["ann"], mode)
    assert folder.run("cat file", "bob").stdout == "secret\n"
    assert "Permission denied" in folder.run("echo x >>file", "bob", check=False).stderr
    file.chmod(0o600)
    assert "Permission denied" in folder.run("cat file", "bob", check=False).stderr
    run("setfacl", "-m", f"u:{USERS['bob']}:r", file)
    assert folder.run("cat file", "bob").stdout == "secret\n"


def test_getfacl_and_setfacl_work_over_nfs(rig):
    folder, bob = Folder(rig, "nfs"), USERS["bob"]
    folder.run(f"mkdir d; touch plain f; setfacl -m u:{bob}:rw f; setfacl -dm g:77:rx d; mkdir d/e")
    run("setfacl", "-m", "g:78:w", folder.local / "d/e")
    listing = "getfacl -n plain f d d/e"
    until(  # the client caches the ACL that the mount has changed
        lambda: folder.run(listing).stdout == run(*listing.split(), cwd=folder.local).stdout,
        seconds=90,
        what="both show the same ACLs",
    )
    assert f"user:{bob}:rw-" in folder.run("echo x >>f; getfacl -n f", "bob").stdout
    assert "not permitted" in folder.run("setfacl -m u:9:r f", "bob", check=False).stderr
    folder.run("setfacl -b f; setfacl -k d")
    assert os.listxattr(folder.local / "f") == os.listxattr(folder.local / "d") == []


def test_a_team_folder_works_over_both_protocols_with_the_default_umask(rig):
    folder = Folder(rig, "nfs")
    entries = ",".join(f"{kind}u:{uid}:rwx" for uid in USERS.values() for kind in ("", "d:"))
    run("setfacl", "-m", f"{entries},o::-,d:o::-", folder.local)
    for maker, editor in itertools.product(("nfs", "smb"), repeat=2):
        for user, protocol, script in (
            ("ann", maker, "mkdir {0}; echo ann >{0}/plan"),
            ("bob", editor, "echo bob >>{0}/plan; echo bob >{0}/new"),
        ):
            commands = f"umask 022; cd {folder.remote(user, protocol)}; {script}"
            rig.guest.run(commands.format(maker + editor), uid=USERS[user])
        assert (folder.local / (maker + editor) / "plan").read_text() == "ann\nbob\n"


@both
def test_mounts_through_two_gateways_exclude_each_other(rig, protocol):
    folder = Folder(rig, protocol)
    folder.create_lock_file()
    points = [f"/mnt/{protocol}-{gateway.host.address}" for gateway in rig.gateways]
    for gateway, point in zip(rig.gateways, points, strict=True):
        if protocol == "nfs":
            rig.guest.run(f"mount --mkdir -t nfs {gateway.host.address}:/data {point}")
        else:
            rig.mount_smb("data", point, "ann", server=gateway.host.address)
    first, second = (f"{point}/{folder.local.name}/lock" for point in points)
    script = f"flock {first} flock -n {second} echo both || flock {second} echo one"
    assert folder.run(script).stdout == "one\n"
    rig.guest.run(f"umount {' '.join(points)}")


def test_names_that_windows_forbids_are_the_same_over_smb(rig):
    folder = Folder(rig, "smb")
    (folder.local / 'a:b?<"*>|.').write_text("odd")
    assert folder.run("cat a*; touch 10:30; ls").stdout == 'odd10:30\na:b?<"*>|.\n'
    assert (folder.local / "10:30").exists()


@both
def test_two_users_run_rsync_and_git_at_once(rig, protocol):
    folder = Folder(rig, protocol)
    rig.guest.run(f"rsync -rt --chmod=a+rX --exclude __pycache__ {TREE}/ /run/tree")
    script = """
        rsync -rt /run/tree/ {0}; cd {0}
        test -z "$(rsync -rcni /run/tree/ .)"
        git init -q --template=; git add .
        git -c user.name={0} -c user.email={0}@example.org commit -qm first
        rm *.py; git checkout -q .; git gc -q; git fsck --strict
    """
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda user: folder.run(script.format(user), user, timeout=LONG_S), USERS))
    for user, uid in USERS.items():
        run("diff", "-r", "-x", ".git", "-x", "__pycache__", TREE, folder.local / user)
        run("git", "fsck", "--strict", cwd=folder.local / user, user=uid, env={"HOME": "/"})


@both
def test_sqlite_shares_a_database_with_a_mount(rig, protocol):
    folder = Folder(rig, protocol)
    path, count = f"{folder.remote()}/db", 10 if CUT else 200
    if protocol == "smb":  # SMB locks cannot be upgraded, so SQLite needs local ones
        rig.mount_smb("data", "/mnt/nobrl", "ann", "nobrl")
        path = f"/mnt/nobrl/{folder.local.name}/db"
    folder.run(f"sqlite3 {path} 'create table t (n); insert into t values (0)'")
    update = "update t set n = n + 1;"
    script = f"sqlite3 -bail -cmd '.timeout 200000' {path} '{update * count}'"
    connection = sqlite3.connect(folder.local / "db", timeout=200, isolation_level=None)
    with ThreadPoolExecutor() as pool, contextlib.closing(connection) as db:
        guest = pool.submit(folder.run, script)
        if protocol == "smb":
            guest.result()
        for _ in range(count):
            db.execute(update)
        guest.result()
        assert db.execute("select n from t").fetchall() == [(2 * count,)]
    checked = folder.run(f"sqlite3 {path} 'pragma integrity_check; select n from t'")
    assert checked.stdout.split() == ["ok", str(2 * count)]


@both
def test_a_large_directory_from_the_mount_is_listed_exactly(rig, protocol):
    folder = Folder(rig, protocol)
    names = [f"file-{number:06}" for number in range(LISTED)]
    for name in names:
        os.mknod(folder.local / name, 0o644)
    assert folder.run("ls", timeout=LONG_S).stdout.split() == names


@both
def test_a_large_file_is_written_and_read(rig, protocol):
    folder = Folder(rig, protocol)
    source, chance = rig.base / f"large-{protocol}", random.Random(protocol)
    digest = hashlib.md5()
    with source.open("wb") as file:
        for size in (*[1 << 20] * LARGE_MIB, 12_345):
            file.write(block := chance.randbytes(size))
            digest.update(block)
    folder.run(f"dd if={source} of=large bs=1M conv=fsync", timeout=LONG_S)
    run("cmp", source, folder.local / "large", timeout=LONG_S)
    source.unlink()
    rig.guest.run("echo 1 >/proc/sys/vm/drop_caches")
    read = folder.run("dd if=large bs=1M | md5sum", timeout=LONG_S)
    assert read.stdout.split()[0] == digest.hexdigest()
    folder.run("rm large")


@both
def test_a_byte_range_lock_excludes_every_protocol(rig, protocol):
    folder = Folder(rig, protocol)
    folder.create_lock_file()
    with ThreadPoolExecutor() as pool, (folder.local / "lock").open("r+") as file:
        fcntl.lockf(file, fcntl.LOCK_EX, 10, 0)
        waiting = pool.submit(folder.hold_lock)
        assert not folder.try_lock(protocol)
        assert folder.try_lock(protocol, offset=10)
        assert not waiting.done()
    holder = waiting.result()
    for through in ("mount", "nfs", "smb"):
        assert not folder.try_lock(through), through
        assert folder.try_lock(through, offset=10), through
    rig.guest.run(f"kill {holder}")
    until(lambda: folder.try_lock("mount"), seconds=30, what="the lock is released")


@pytest.mark.skipif(not os.environ.get("CFS_CTHON04"), reason="CFS_CTHON04 is not set")
@pytest.mark.parametrize("part", ["basic", "general", "special", "lock"])
def test_cthon04_passes_over_nfs(rig, part):
    folder = Folder(rig, "nfs")
    shutil.copytree(
        os.environ["CFS_CTHON04"],
        suite := rig.base / folder.local.name,
        ignore=shutil.ignore_patterns(".git"),
    )
    script = f"""
        cp -r {suite} /run; cd /run/{suite.name}
        PATH=$PATH:. bash runtests -{part[0]} {"-f" if CUT else "-t"} {folder.remote()}/test
    """
    output = folder.run(script, timeout=LONG_S).stdout
    print(output)
    assert "All tests completed" in output


@pytest.mark.parametrize("failure", ["kill", "cut_power", "stop"])
def test_clients_under_load_survive_the_loss_of_their_gateway(rig, failure):
    """Busy NFS and SMB clients survive the loss of their gateway.

    NFS works throughout. SMB keeps its file open, but pauses until it has reconnected.

    The CIFS client retries an interrupted write without yielding the CPU to the thread that
    reconnects, which freezes a guest that has one CPU and no preemption.
    """
    nfs, smb = folders = Folder(rig, "nfs"), Folder(rig, "smb")
    nfs.create_lock_file()
    holder, victim, stop = nfs.hold_lock(), rig.serving(), f"/run/stop-{nfs.local.name}"
    pause = rig.base / "pause"

    def load(folder):
        return rig.guest.python(LOAD, folder.remote(), stop, pause, folder is nfs, uid=USERS["ann"])

    def wait_for_progress():
        for folder, task in zip(folders, tasks, strict=True):
            _wait_until_grown(folder.local / "stream", task)

    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as cleanup:
        tasks = [pool.submit(load, folder) for folder in folders]
        cleanup.callback(rig.guest.run, f"touch {stop}")
        cleanup.callback(pause.unlink, missing_ok=True)
        wait_for_progress()
        pause.touch()
        rig.guest.run(f"until test -d {stop}-paused; do sleep 0.2; done", timeout=60)
        began = time.monotonic()
        getattr(victim, failure)()
        cleanup.callback(victim.start)
        assert rig.serving() is not victim
        moved_s = time.monotonic() - began
        assert not nfs.try_lock("mount")
        smb.run("ls")
        pause.unlink()
        wait_for_progress()
        print(f"moved after {moved_s:.1f} s, all working after {time.monotonic() - began:.1f} s")
    for folder, task in zip(folders, tasks, strict=True):
        blocks = [random.Random(n).randbytes(20_000) for n in range(int(task.result().stdout))]
        with (folder.local / "stream").open("rb") as stream:
            assert [n for n, block in enumerate(blocks) if stream.read(20_000) != block] == []
        if folder is nfs:
            assert all((nfs.local / str(n)).read_bytes() == block for n, block in enumerate(blocks))
    assert smb.run("echo again >new; cat new", "bob").stdout == "again\n"
    assert not nfs.try_lock("mount")
    rig.guest.run(f"kill {holder}")
    until(lambda: nfs.try_lock("mount"), seconds=60, what="the lock is released")
    assert moved_s < FAILOVER_S


def _wait_until_grown(file, task):
    def size():
        assert not task.done(), task.result()
        return file.stat().st_size if file.exists() else 0

    target = size() + 200_000
    until(lambda: size() > target, seconds=120, what=f"{file} grows")


def test_an_smb_only_share_is_served_at_every_address(rig):
    folder = Folder(rig, "smb")
    rig.admin("smb", "share", "add", "office", folder.local, "--smb-only")

    def offered(address):
        return not rig.hub.call(smbclient, address, 445, "office", "ls", check=False).returncode

    until(lambda: offered(SERVICE), seconds=60, what="the share is served")
    rig.mount_smb("office", "/mnt/office", "ann")
    rig.guest.run("echo before >/mnt/office/file; sync /mnt/office/file")
    victim = rig.serving()
    assert all(offered(gateway.host.address) for gateway in rig.gateways)
    victim.kill()
    rig.serving()
    victim.start()
    until(lambda: offered(SERVICE), seconds=60, what="the share is served again")
    assert offered(victim.host.address)
    rig.guest.run("echo after >>/mnt/office/file; umount /mnt/office")
    assert (folder.local / "file").read_text() == "before\nafter\n"


def test_locks_are_released_when_their_client_reboots(rig):
    nfs, smb = folders = Folder(rig, "nfs"), Folder(rig, "smb")
    for folder in folders:
        folder.create_lock_file()
        folder.hold_lock()
        assert not folder.try_lock("mount")
    rig.guest.cut_power()
    rig.guest.boot()
    rig.mount_in_guest()
    until(lambda: smb.try_lock("mount"), seconds=60, what="the SMB lock is released")
    until(lambda: nfs.try_lock("mount"), seconds=60, what="the NFS lock is released")
