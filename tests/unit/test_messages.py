"""Errors name a next action, and the troubleshooting page covers every status problem.

Messages are read from the source, with interpolated values replaced by `…`, as on the page.
"""

import ast
import inspect
import re
import textwrap
from pathlib import Path

import pytest

from cfs.fs.root.backups import checks
from cfs.fs.root.cluster import event_texts, hold
from cfs.fs.root.cluster.health import conditions, slow_disks
from cfs.fs.root.storage.segments import relinker, retained
from cfs.fs.store import engine, opener, stats

TOP = Path(__file__).parents[2]
PAGE = TOP / "docs/troubleshooting.md"
PARTS = (
    conditions.empty_nodes,
    conditions._refused,
    relinker._unfinished,
    stats,
    engine.Disk._fence,
    engine.Disk._rebuild,
    engine.Disk.read,
    engine.Disk.current_warnings,
    opener._slow,
)
"""Further source code to scan for the problem messages that `cfs status` can print."""
HAS_ACTION = re.compile(r"^(?:choose|name) |[;:?] ?\S|…\)?$")


def text_of(node):
    """Return the text of a string expression's AST, with `…` for interpolated values, or None."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(text_of(part) or "…" for part in parts)
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            both = text_of(left), text_of(right)
            return None if both == (None, None) else "".join(item or "…" for item in both)
    return None


def texts(node):
    """Yield every complete string expression below an AST node, except docstrings."""
    text = text_of(node)
    if text is not None:
        yield text
        return
    for child in ast.iter_child_nodes(node):
        if not (isinstance(child, ast.Expr) and isinstance(child.value, ast.Constant)):
            yield from texts(child)


def status_messages():
    """Yield the status messages of the form "fact: action", skipping `{}` templates."""
    sources = [ast.parse(textwrap.dedent(inspect.getsource(part))) for part in PARTS]
    for path in (TOP / "cfs/fs/root").rglob("*.py"):
        functions = [n for n in ast.parse(path.read_text()).body if isinstance(n, ast.FunctionDef)]
        sources += [item for item in functions if "Problem(" in ast.unparse(item)]
    for source in sources:
        for text in texts(source):
            if ": " in text and "{}" not in text and len(re.findall(r"[a-z]{2,}", text)) > 2:
                yield text


def documented_messages():
    """Yield each message quoted in the troubleshooting table, with a pattern for it."""
    table = PAGE.read_text().partition("## Application errors")[0]
    for row in re.findall(r"^\| (`.*?) \| ", table, re.MULTILINE):
        for quoted in re.findall(r"`([^`]+)`", row):
            yield quoted, re.compile(".*".join(map(re.escape, quoted.strip("… ").split("…"))))


def test_the_troubleshooting_page_lists_exactly_the_status_messages():
    messages, documented = list(status_messages()), list(documented_messages())
    assert len(messages) > 40
    assert [s for s in messages if not any(pattern.search(s) for _, pattern in documented)] == []
    for module in (checks, event_texts, hold, retained, slow_disks):  # messages made of parts
        messages += texts(ast.parse(inspect.getsource(module)))
    assert [q for q, pattern in documented if not any(pattern.search(s) for s in messages)] == []


@pytest.mark.parametrize("path", sorted((TOP / "cfs/cli").rglob("*.py")), ids=lambda p: p.stem)
def test_command_errors_name_a_next_action(path):
    """Test that every error message of the CLI tells the user what to do next.

    An error names object, fact and next action, as in "X is not mounted; see 'mount'".
    """
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Raise) and isinstance(node.exc, ast.Call) and node.exc.args:
            ours = getattr(node.exc.func, "id", "") != "TypeError"
            text = text_of(node.exc.args[0]) if ours else None
            assert text is None or HAS_ACTION.search(text), f"line {node.lineno}: {text}"
