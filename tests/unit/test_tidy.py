"""Rules that no linter checks: layers, import cycles, function sizes and module names."""

import ast
import functools
import graphlib
import re
from pathlib import Path

import pytest

import cfs.fs
import cfs.fs.root

ROOT = Path(__file__).parents[2]
LAYERS = ["core", "net", "fs", "cli"]
IMPURE = {"trio", "socket", "ssl", "os", "time", "random", "lmdb", "subprocess"}
BANNED = {"utils", "helpers", "common", "manager", "misc"}
LASTING = {
    "api/asynchronous.py",
    "client/client.py",
    "gateway/fuse/kernel/mount.py",
    "gateway/fuse/kernel/revival.py",
    "gateway/fuse/libfuse/mount.py",
    "membership/view.py",
    "meta/replicas/host.py",
    "meta/service.py",
    "meta/shard/leader.py",
    "meta/state/exporter.py",
    "node/client_node.py",
    "node/gateway_node.py",
    "node/process.py",
    "node/s3_service.py",
    "root/runtime/jobs/runner.py",
    "root/runtime/leadership.py",
    "root/cluster/members.py",
    "root/notifications/service.py",
    "root/reports/service.py",
    "root/runtime/runtime.py",
    "store/scrubber.py",
    "store/service.py",
}
"""Modules allowed to open trio nurseries directly, because theirs run until cancelled.

All others use `cfs.net.tasks`.
"""
MODULES = sorted((ROOT / "cfs").rglob("*.py"))


@functools.cache
def imports_in(path, *, types):
    """Return the possible module names that a file imports."""
    return frozenset(imported(ast.parse(path.read_text()), types=types))


def imports_of(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (a.name for a in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module


def ids(path):
    return str(path.relative_to(ROOT))


@pytest.mark.parametrize("path", MODULES, ids=ids)
def test_modules_are_described_and_import_one_way_only(path):
    assert path.stem not in BANNED
    tree = ast.parse(path.read_text())
    assert ast.get_docstring(tree), "a module opens with a docstring"
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            assert node.end_lineno - node.lineno < 75, f"{node.name} is too long"
    layer = path.relative_to(ROOT / "cfs").parts[0]
    if layer in LAYERS:
        check_imports(layer, tree)


def check_imports(layer, tree):
    for name in imports_of(tree):
        words = name.split(".")
        if words[0] == "cfs" and len(words) > 1 and words[1] in LAYERS:
            assert LAYERS.index(words[1]) <= LAYERS.index(layer), f"{layer} imports {name}"
        if layer == "core":
            assert words[0] not in IMPURE, f"core imports {name}"


def conditions_in(tree):
    for node in ast.walk(tree):
        match node:
            case ast.If() | ast.IfExp() | ast.While() | ast.Assert():
                yield node.test
            case ast.UnaryOp(op=ast.Not()):
                yield node.operand
            case ast.BoolOp(values=values) | ast.comprehension(ifs=values):
                yield from values


def test_optional_events_are_compared_with_none():
    """The truth test of a trio event raises an error, which the type checker does not report."""
    texts = {path: path.read_text() for path in MODULES}
    declaration = re.compile(r"self\.(\w+): trio\.Event \| None")
    public = {n for text in texts.values() for n in declaration.findall(text) if n[0] != "_"}
    assert public
    for path, text in texts.items():
        if names := {n for n in (*public, *declaration.findall(text)) if f".{n}" in text}:
            for node in conditions_in(ast.parse(text)):
                assert getattr(node, "attr", "") not in names, f"{ids(path)}:{node.lineno}"


def name_of(path: Path) -> str:
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


def imported(node: ast.AST, *, types: bool) -> set[str]:
    """Return the possible module names that a node imports; `types` includes type-only imports."""
    if not types and isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
        return set()
    if isinstance(node, ast.ImportFrom):
        return {str(node.module), *(f"{node.module}.{one.name}" for one in node.names)}
    children = (child for child in ast.iter_child_nodes(node) if not isinstance(child, ast.expr))
    return {name for child in children for name in imported(child, types=types)}


PARTS = {
    "cfs.core.meta.draft": ("local_snapshots", "quota", "usage_changes", "versions"),
    "cfs.fs.client.buffers.file": ("inode",),
    "cfs.fs.meta.replicas.host": ("group", "transfer"),
    "cfs.net.peer": ("handlers", "serving"),
}
"""The import cycles that are permitted because they exist only for type hints.

The permitted type-only import cycles: each module, and those that name its class in hints.
"""


@pytest.mark.parametrize("types", [False, True])
def test_imports_have_no_cycle(*, types: bool) -> None:
    graph = {name_of(path): set(imports_in(path, types=types)) for path in MODULES}
    assert "cfs.cli.output.overview" in graph["cfs.cli.commands.status"]
    for name, imports in graph.items() if types else ():
        imports -= {whole for whole, parts in PARTS.items() if name.rpartition(".")[2] in parts}
    graphlib.TopologicalSorter(graph).prepare()  # raises CycleError, which names one


@pytest.mark.parametrize("package", [cfs.fs, cfs.fs.root], ids=lambda package: package.__name__)
def test_subpackages_import_only_earlier_ones(package):
    """A package's docstring lists its parts in the order in which they may import each other."""
    top, prefix = Path(package.__file__).parent, f"{package.__name__}."
    order = [line.split()[0].rstrip("/") for line in package.__doc__.split("\n\n")[-1].splitlines()]
    part_of = {
        path: path.relative_to(top).parts[0].removesuffix(".py")
        for path in top.rglob("*.py")
        if path != top / "__init__.py"
    }
    assert sorted(order) == sorted(set(part_of.values()))
    upward = [
        (ids(path), name)
        for path, part in part_of.items()
        for name in imports_in(path, types=True)
        if name.startswith(prefix)
        and name.removeprefix(prefix).split(".")[0] in order[order.index(part) + 1 :]
    ]
    assert upward == []


def test_tasks_of_one_operation_fail_as_one():
    bare = {ids(p) for p in MODULES if "trio.open_nursery(" in p.read_text()}
    assert {p.removeprefix("cfs/fs/") for p in bare if p.startswith("cfs/fs/")} == LASTING


def test_no_machine_path_or_secret_is_committed():
    for path in [*MODULES, *ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), ROOT / "Makefile"]:
        text = path.read_text()
        assert "/work/" not in text, path
        assert "BEGIN EC PRIVATE KEY" not in text, path


def test_a_package_lists_its_modules():
    summaries = {
        path.parent: ast.get_docstring(ast.parse(path.read_text()))
        for path in MODULES
        if path.stem == "__init__"
    }
    unlisted = [
        ids(path)
        for path in MODULES
        if path.stem != "__init__" and not re.search(rf"\b{path.stem}\b", summaries[path.parent])
    ]
    assert unlisted == []
