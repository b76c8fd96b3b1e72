"""What the product says to people has a next action, and the page on trouble knows each sentence.

Read from the source, where values stand as `…`; the page writes `…` for them, too.
"""

import ast
import inspect
import re
import textwrap
from pathlib import Path

import pytest

from cfs.fs.root.health import conditions
from cfs.fs.root.segments import relinker
from cfs.fs.store import engine, figures

TOP = Path(__file__).parents[2]
PAGE = TOP / "docs/troubleshooting.md"
PARTS = (
    conditions._empty_nodes, conditions._refused, relinker._unfinished, figures,
    engine.Disk._fence, engine.Disk._rebuild, engine.Disk.read,
)  # fmt: skip
"""What writes sentences of the status for the functions that make a `Problem` of them."""
GOES_ON = re.compile(r"^(?:choose|name) |[;:?] ?\S|…\)?$")


def text_of(node):
    """A text with its values as `…`; None for anything else."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(text_of(part) or "…" for part in parts)
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            both = text_of(left), text_of(right)
            return None if both == (None, None) else "".join(one or "…" for one in both)
    return None


def texts(node):
    """Every text below a node, each whole, and none that describes code."""
    found = text_of(node)
    if found is not None:
        yield found
        return
    for child in ast.iter_child_nodes(node):
        if not (isinstance(child, ast.Expr) and isinstance(child.value, ast.Constant)):
            yield from texts(child)


def said_by_the_status():
    """Sentences that name a fact and, behind a colon, what to do; `{}` marks parts of others."""
    sources = [ast.parse(textwrap.dedent(inspect.getsource(part))) for part in PARTS]
    for path in (TOP / "cfs/fs/root").rglob("*.py"):
        functions = [n for n in ast.parse(path.read_text()).body if isinstance(n, ast.FunctionDef)]
        sources += [one for one in functions if "Problem(" in ast.unparse(one)]
    for source in sources:
        for text in texts(source):
            if ": " in text and "{}" not in text and len(re.findall(r"[a-z]{2,}", text)) > 2:
                yield text


def on_the_page():
    """What the first cells of the page's first table quote, as patterns."""
    table = PAGE.read_text().partition("## What programs see")[0]
    for row in re.findall(r"^\| (`.*?) \| ", table, re.MULTILINE):
        for quoted in re.findall(r"`([^`]+)`", row):
            yield quoted, re.compile(".*".join(map(re.escape, quoted.strip("… ").split("…"))))


def test_the_page_knows_what_the_status_says_and_nothing_else():
    said, known = list(said_by_the_status()), list(on_the_page())
    assert len(said) > 40
    assert [s for s in said if not any(pattern.search(s) for _, pattern in known)] == []
    assert [q for q, pattern in known if not any(pattern.search(s) for s in said)] == []


@pytest.mark.parametrize("path", sorted((TOP / "cfs/cli").rglob("*.py")), ids=lambda p: p.stem)
def test_an_error_of_a_command_goes_on_after_the_fact(path):
    """As in "X is not mounted; see 'mount'": STYLE is object, fact, next action."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Raise) and isinstance(node.exc, ast.Call) and node.exc.args:
            ours = getattr(node.exc.func, "id", "") != "TypeError"
            text = text_of(node.exc.args[0]) if ours else None
            assert text is None or GOES_ON.search(text), f"line {node.lineno}: {text}"
