"""docs/design/deletion.md names all code that deletes, truncates or changes owners, with tests."""

import re
from pathlib import Path

import pytest

TOP = Path(__file__).parents[2]
PAGE = (TOP / "docs/design/deletion.md").read_text()
CALL = re.compile(
    r"\.(rmtree|unlink|f?truncate|punch|[fl]?chown(at)?)\b|\bos\.O_TRUNC\b"
    r"|(?<!def )\b(Delete|remove_(file|directory)|write_master_key)\((?!msgspec)"
    r"|(\bos|directory|log|store|bucket|host|copying|entries|versions|calls)\.(remove|delete)\("
)
COMMAND = re.compile(r"^[^#\n]*(\b(rm|chown|truncate)\b|-delete\b|state: absent)", re.MULTILINE)


def files(*patterns):
    found = (path for pattern in patterns for path in TOP.glob(pattern))
    return {f"/{path.relative_to(TOP)}": path for path in found if path.is_file()}


def test_the_page_names_every_module_and_script_that_deletes():
    """`core` is left out, because it changes only what a committed command tells it to."""
    modules = files("cfs/cli/**/*.py", "cfs/fs/**/*.py", "cfs/net/**/*.py")
    scripts = files("packaging/[drs]*/*", "packaging/bundle/*", "deploy/ansible/roles/*/*/**/*")
    covered = set()
    for name in re.findall(r"`([\w./-]+)`", PAGE):
        if name.endswith("/"):
            covered |= {path for path in modules if path.startswith(f"/cfs/fs/{name}")}
        elif f"/cfs/fs/{name}" in modules:
            covered.add(f"/cfs/fs/{name}")
        elif len(ending := [p for p in (*modules, *scripts) if p.endswith(f"/{name}")]) == 1:
            covered |= {*ending}
    deleting = {name for name, path in modules.items() if CALL.search(path.read_text())}
    deleting |= {n for n, path in scripts.items() if COMMAND.search(path.read_text("latin-1"))}
    assert len(deleting) > 50
    assert sorted(deleting - covered) == []


@pytest.mark.parametrize(
    ("line", "deletes"),
    [
        ("shutil.rmtree(path)", True),
        ("run_sync(shutil.rmtree, path)", True),
        ("self._directory.remove(name)", True),
        ("await source.submit(Delete(segments=segments))", True),
        ("os.open(path, os.O_WRONLY | os.O_TRUNC)", True),
        ("remove_directory(path)", True),
        ("waiters.remove(waiter)", False),
        ("class Delete(msgspec.Struct):", False),
    ],
)
def test_deleting_calls_are_recognised(line, deletes):
    assert bool(CALL.search(line)) == deletes


def test_every_deleter_on_the_page_has_a_test_that_exists():
    tables = re.findall(r"^\| Deleter .*\n\|[-|]+\n((?:\|.*\n)+)", PAGE, re.MULTILINE)
    rows = [row.split("|")[1:-1] for table in tables for row in table.splitlines()]
    assert len(rows) > 50
    assert [row[0] for row in rows if len(row) != 5 or "`test_" not in row[4]] == []
    texts = (path.read_text() for path in TOP.glob("tests/**/test_*.py"))
    tests = {name for text in texts for name in re.findall(r"def (test_\w+)", text)}
    assert sorted(set(re.findall(r"`(test_\w+)`", PAGE)) - tests) == []
