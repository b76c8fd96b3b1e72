"""The inventory of modules that create or rename local files without `cfs.fs.disk`."""

import ast
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[2] / "cfs"
REASONS = {
    "the port itself": "fs/disk/",
    "they change files of CFS, not local ones": """
        cli/mount_calls.py cli/mount_check.py fs/api/ fs/client/ fs/gateway/fuse/kernel/names.py
        fs/gateway/nfs/ fs/trash/""",
    "they write to the kernel": "cli/units.py fs/gateway/fuse/attachment.py fs/index/worker.py",
    "caches, which are verified or made again": """
        fs/data/cache_directory.py fs/index/ fs/kv/examine.py fs/node/discovery.py
        net/resolver.py""",
    "they describe processes and mounts, which a power failure ends too": """
        cli/serving.py cli/commands/up.py fs/console/launcher.py fs/console/standby.py
        fs/csi/node/host.py fs/csi/node/publications.py fs/csi/node/shared_mount.py
        fs/csi/node/state.py fs/gateway/fuse/kernel/keeper.py
        fs/node/processes.py fs/upgrade/agent.py net/grpc/shared_path.py""",
    "each start generates them": "fs/gateway/smb/",
    "logs and scratch files": "fs/node/logs.py fs/readiness/ fs/upgrade/mount_probe.py",
    "the same command writes them again": """
        cli/manual.py cli/commands/own.py cli/commands/system_files.py""",
    "they sync the whole file system at the end": "fs/backup/local_tree.py fs/upgrade/packages.py",
    "they sync through the port; see `contract/test_power_failures.py`": """
        fs/backup/directory.py fs/kv/lmdb_store.py fs/kv/sqlite_store.py fs/store/index_files.py""",
    "the metadata mirror, which has its own tests of power failures": """
        fs/meta/mirror/copy_format.py fs/meta/mirror/directory.py fs/recovery/mirror_restore.py""",
}
CREATING = {"write_bytes", "write_text", "touch", "mkdir", "makedirs", "symlink_to", "rename"}
COPYING = {"shutil.move", "shutil.copy", "shutil.copy2", "shutil.copyfile", "shutil.copytree"}


def writes(source):
    """Return whether source code has a blocking call that creates or renames a file."""
    nodes = list(ast.walk(ast.parse(source)))
    awaited = {node.value for node in nodes if isinstance(node, ast.Await)}
    for call in (node for node in nodes if isinstance(node, ast.Call) and node not in awaited):
        function = ast.unparse(call.func)
        name = function.rpartition(".")[2]
        modes = [a.value for a in call.args if isinstance(a, ast.Constant)]
        if name in CREATING or function in COPYING:
            return True
        if name in ("open", "fdopen") and (
            {"w", "wb", "a", "ab", "x", "xb"}.intersection(modes) or "O_CREAT" in ast.unparse(call)
        ):
            return True
    return False


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("path.write_text(key)", True),
        ("path.open('wb')", True),
        ("os.open(path, os.O_WRONLY | os.O_CREAT)", True),
        ("shutil.move(a, b)", True),
        ("path.open('rb')", False),
        ("await files.mkdir(1, name)", False),
        ("write_whole(path, key, mode=0o600)", False),
    ],
)
def test_a_direct_write_is_recognised(source, expected):
    assert writes(source) == expected


def test_every_file_whose_loss_matters_is_written_through_the_disk_port():
    listed = tuple(" ".join(REASONS.values()).split())
    modules = {str(path.relative_to(SOURCE)): path.read_text() for path in SOURCE.rglob("*.py")}
    words = (*CREATING, "shutil.", "open(")
    direct = [
        name
        for name, source in modules.items()
        if not name.startswith(listed) and any(w in source for w in words) and writes(source)
    ]
    assert not direct, "use cfs.fs.disk, or give the reason why a loss is harmless"
