"""The inventory of modules that create or rename local files without `cfs.fs.disk`."""

import ast
import re
from pathlib import Path

import pytest

from tools.mutation import areas

SOURCE = Path(__file__).parents[2] / "cfs"
REASONS = {
    "the port itself": "fs/disk/",
    "they change files of CFS, not local ones": """
        cli/mount_calls.py fs/api/ fs/client/ fs/gateway/fuse/kernel/names.py
        fs/gateway/nfs/ fs/trash/""",
    "they write to the kernel": """
        cli/units.py fs/gateway/fuse/attachment.py fs/gateway/fuse/kernel/mountpoint.py
        fs/index/worker.py""",
    "caches, which are verified or made again": """
        fs/data/cache_directory.py fs/index/ fs/kv/examine.py fs/node/discovery.py
        net/resolver.py""",
    "they describe processes and mounts, which a power failure ends too": """
        cli/serving.py cli/commands/up.py fs/console/launcher.py fs/console/standby.py
        fs/csi/node/host.py fs/csi/node/publications.py fs/csi/node/shared_mount.py
        fs/csi/node/plugin.py fs/csi/node/state.py fs/gateway/fuse/kernel/keeper.py
        fs/node/processes.py fs/upgrade/agent.py net/grpc/shared_path.py""",
    "each start generates them": "fs/gateway/smb/",
    "logs and scratch files": """
        cli/commands/bench.py fs/node/logs.py fs/readiness/ fs/recovery/writer.py
        fs/upgrade/mount_probe.py""",
    "the same command writes them again": """
        cli/manual.py cli/commands/debug.py cli/commands/own.py cli/commands/system_files.py""",
    "LMDB syncs its file; `contract/test_power_failures.py` tests that and the file's name": """
        fs/kv/lmdb_store.py""",
    "their methods only have the names of such calls": """
        core/meta/operations.py fs/meta/replicas/transfer.py""",
}
TESTED = {
    "contract/test_power_failures.py": """
        fs/backup/directory.py fs/backup/local_tree.py fs/kv/sqlite_store.py
        fs/meta/mirror/copy_format.py fs/meta/mirror/directory.py fs/store/index_files.py
        fs/upgrade/packages.py""",
    "unit/fs/meta/test_metadata_mirror.py": "fs/recovery/mirror_restore.py",
}
"""The modules that sync their own writes, by the test that cuts the power under them."""
METHODS = {
    *("write_bytes", "write_text", "touch", "mkdir", "makedirs", "rename"),
    *("symlink_to", "hardlink_to", "extractall"),
}
FUNCTIONS = re.compile(
    r"os\.(replace|renames|link|symlink|mknod|mkfifo)|shutil\.(move|copy(2|file|tree)?)"
    r"|tempfile\.(mk[sd]temp|NamedTemporaryFile|TemporaryDirectory)"
    r"|sqlite3\.connect|apsw\.Connection|lmdb\.(open|Environment)"
)
OPENING = {"open", "fdopen", "open_file", "FileIO"}
WRITING_MODE = re.compile(r"[bt]?([wax][bt+]*|r[bt]?\+[bt]?)(:\w*)?")
WRITING_FLAGS = re.compile(r"O_(CREAT|WRONLY|RDWR)")


def writes(source):
    """Return whether source code creates, renames or opens for writing a local file.

    An awaited method belongs to CFS, unless the module uses `trio.Path`.
    """
    nodes = list(ast.walk(ast.parse(source)))
    imported = {
        alias.asname or alias.name: f"{node.module}.{alias.name}"
        for node in nodes
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    has_async_paths = "trio.Path" in source or "trio.Path" in imported.values()
    awaited = {n.value for n in nodes if isinstance(n, ast.Await) and not has_async_paths}
    for call in (node for node in nodes if isinstance(node, ast.Call)):
        # A function is called, or is passed on with its arguments, as to a thread.
        for at, function in enumerate([call.func, *call.args]):
            if isinstance(function, ast.Name | ast.Attribute):
                name = imported.get(text := ast.unparse(function), text)
                is_of_cfs = not at and call in awaited and not name.startswith("trio.")
                if not is_of_cfs and _is_write(name, call.args[at:], call.keywords):
                    return True
    return False


def _is_write(function, positional, keywords):
    owner, _, name = function.rpartition(".")
    arguments = [*positional, *keywords]
    if name in OPENING:
        constants = (n for a in arguments for n in ast.walk(a) if isinstance(n, ast.Constant))
        return any(WRITING_MODE.fullmatch(str(each.value)) for each in constants) or any(
            WRITING_FLAGS.search(ast.unparse(argument)) for argument in arguments
        )
    if name == "replace" and owner not in ("", "os"):  # those of strings and records take more
        return len(positional) == 1 and not keywords
    return bool(owner and name in METHODS) or bool(FUNCTIONS.fullmatch(function))


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("path.write_text(key)", True),
        ("path.open('wb')", True),
        ("os.open(path, os.O_WRONLY | os.O_CREAT)", True),
        ("shutil.move(a, b)", True),
        ("open(path, mode='w')", True),
        ("path.open('w+b')", True),
        ("path.open('r+b')", True),
        ("path.open('ab' if appends else 'rb')", True),
        ("os.open(path, flags=os.O_RDWR)", True),
        ("tarfile.open(path, 'w:gz')", True),
        ("os.replace(a, b)", True),
        ("from os import replace; replace(a, b)", True),
        ("new.replace(path)", True),
        ("os.link(a, b)", True),
        ("path.hardlink_to(other)", True),
        ("tempfile.NamedTemporaryFile(dir=path)", True),
        ("from tempfile import NamedTemporaryFile as File; File()", True),
        ("sqlite3.connect(path)", True),
        ("await trio.Path(path).write_bytes(key)", True),
        ("path = trio.Path(name); await path.write_bytes(key)", True),
        ("await trio.open_file(path, 'wb')", True),
        ("await run_sync(path.write_bytes, key)", True),
        ("await run_sync(open, path, 'w')", True),
        ("partial(os.replace, a, b)", True),
        ("path.open('rb')", False),
        ("open(path, encoding='ascii')", False),
        ("os.open(path, os.O_RDONLY)", False),
        ("text.replace('a', 'b')", False),
        ("date.replace(tzinfo=UTC)", False),
        ("msgspec.structs.replace(record, size=1)", False),
        ("await run_sync(path.read_bytes)", False),
        ("await files.mkdir(1, name)", False),
        ("write_whole(path, key, mode=0o600)", False),
    ],
)
def test_a_direct_write_is_recognised(source, expected):
    assert writes(source) == expected


def test_every_file_whose_loss_matters_is_written_through_the_disk_port():
    listed = tuple(" ".join([*REASONS.values(), *TESTED.values()]).split())
    direct = [
        name
        for path in SOURCE.rglob("*.py")
        if not (name := str(path.relative_to(SOURCE))).startswith(listed)
        and writes(path.read_text())
    ]
    assert not direct, "use cfs.fs.disk, or give the reason why a loss is harmless"


def test_every_exception_is_needed():
    for name in " ".join([*REASONS.values(), *TESTED.values()]).split():
        paths = (SOURCE / name).rglob("*.py") if name.endswith("/") else [SOURCE / name]
        assert any(writes(path.read_text()) for path in paths), name


@pytest.mark.parametrize("test", TESTED)
def test_a_module_that_syncs_its_own_writes_is_mutated_under_its_test(test):
    mutated = {
        file
        for area in map(areas.read, areas.DIRECTORY.glob("*.toml"))
        if any(argument.startswith(f"tests/{test}") for argument in area.tests)
        for file in area.code
    }
    assert {f"cfs/{name}" for name in TESTED[test].split()} - mutated == set()
