"""smbtorture gives the same results on a CFS share as on the same share of a local file system."""

import contextlib
import os
import re
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio

from cfs.core.api.smb import Share, Table, User
from cfs.fs.gateway.smb.configuration import Configuration
from cfs.fs.gateway.smb.passwords import nt_hash
from cfs.fs.gateway.smb.samba import Samba
from tests.guests.gateways import SERVICE, Rig
from tests.system.cluster import until
from tests.system.samba import PASSWORD, USERS, needs, smbclient

pytestmark = [pytest.mark.acceptance, needs("smbd", "smbtorture", "smbclient")]
SUITES = {
    "shared": (
        "read",
        "rw",
        "lock",
        "rename",
        "create",
        "acls",
        "streams",
        "getinfo",
        "sharemode",
        "delete-on-close-perms",
        "compound",
        "fileid",
        "timestamps",
        "mkdir",
        "ioctl",
        "notify",
        "vfs.fruit",
        "dir",
    ),
    "smb-only": ("lease", "durable-open", "durable-v2-open"),
}
"""The smbtorture suites by kind of share; those with no passing test on ext4 are left out."""
DOCUMENTED = {
    "timestamps": {"time_t_10000000000", "time_t_15032385535"},
    "ioctl": {"shadow_copy"},
    "durable-open": {"alloc-size"},
}
"""The smbtorture tests whose results differ from ext4, as docs/smb.md explains."""
LIMIT_S = int(os.environ.get("CFS_TORTURE_S", "1800"))
"""The time limit of one suite on one file system."""
_RESULT = re.compile(r"^(success|failure|error|skip): (.+?)(?: \[)?$", re.MULTILINE)


@pytest.fixture(scope="module")
def rig(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Rig(stack, tmp_path_factory.mktemp("rig"), ("smb",), gateways=1)


@pytest.mark.parametrize(("kind", "suite"), [(k, s) for k in SUITES for s in SUITES[k]])
def test_results_equal_those_on_a_local_file_system(rig, kind, suite):
    directory = Path(tempfile.mkdtemp(dir=rig.data))
    os.chown(directory, USERS["ann"], USERS["ann"])
    share = Share(name=directory.name, path="/", smb_only=kind == "smb-only")
    rig.admin("smb", "share", "add", share.name, directory, *["--smb-only"] * share.smb_only)
    with ThreadPoolExecutor() as pool:
        remote = pool.submit(_torture, rig, SERVICE, share, directory, suite)
        local, output = rig.hub.call(trio.run, _torture_locally, rig, share, suite), remote.result()
    expected, actual = ({n: result for result, n in _RESULT.findall(o)} for o in (local, output))
    passed = [name for name, result in expected.items() if result == "success"]
    on_cfs = list(actual.values()).count("success")
    print(f"{suite}: of {len(expected)} tests, {len(passed)} pass locally and {on_cfs} on CFS")
    assert passed, local
    different = {name for name in expected | actual if expected.get(name) != actual.get(name)}
    assert different == DOCUMENTED.get(suite, set()), f"{different}; see {rig.base}/{suite}-*"


async def _torture_locally(rig, share, suite):
    configuration = Configuration(rig.base / share.name, rig.hub.address, 445)
    configuration.mountpoint.mkdir(0o700, parents=True)
    uid = USERS["ann"]
    os.chown(configuration.mountpoint, uid, uid)
    user = User(name="ann", uid=uid, gid=uid, nt_hash=nt_hash(PASSWORD))
    samba = Samba(configuration, bytes(range(16)))
    with tempfile.TemporaryFile() as no_device:
        await samba.start(Table(shares=(share,), users=(user,)), no_device.fileno())
    try:
        return _torture(rig, rig.hub.address, share, configuration.mountpoint, suite)
    finally:
        await samba.stop()


def _torture(rig, address, share, directory, suite):
    until(
        lambda: not rig.hub.call(smbclient, address, 445, share.name, "ls", check=False).returncode,
        seconds=60,
        what="the share is served",
    )
    output = rig.hub.run(
        *("timeout", LIMIT_S, "stdbuf", "-oL", "smbtorture"),
        "--configfile=/dev/null",
        "--use-kerberos=off",
        f"--user=ann%{PASSWORD}",
        "--seed=1",
        "--target=samba3",
        f"--option=torture:localdir={directory}",
        f"//{address}/{share.name}",
        suite if "." in suite else f"smb2.{suite}",
        cwd=rig.base,
        check=False,
        timeout=LIMIT_S + 60,
        errors="replace",
    ).stdout
    (rig.base / f"{suite}-{address}.log").write_text(output)
    return output
