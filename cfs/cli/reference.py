"""Generates `docs/configuration.md` from the configuration dataclasses."""

from __future__ import annotations

import ast
import dataclasses
import inspect
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

from cfs.fs.node import configuration
from cfs.fs.node.configuration import Configuration

_HEAD = """# Configuration

Each node and client has a file `cfs.toml` in its directory. `cfs cluster init` and `cfs node join`
write it; a process reads it when it starts. Omitted keys have the default shown in parentheses.
Sizes, rates and durations may be strings with a unit: `cache_bytes = "256M"`, `flush_s = "2s"`.
Unknown keys and impossible values are refused, with file, line and the nearest known name.
A key that the role does not use is logged at the start, and for a node shown by `cfs status`.

Cluster-wide options are not in this file; see [settings](settings.md).
"""


def page() -> str:
    """Return the Markdown text of the configuration reference."""
    parts = [_HEAD]
    for field in dataclasses.fields(Configuration):
        section = field.default_factory
        assert isinstance(section, type)
        title, _, summary = (section.__doc__ or "").partition(": ")
        parts.append(f"\n## {title}\n\n{summary[0].upper()}{summary[1:]}\n\n")
        parts += _rows(section)
    return "".join(parts)


def _rows(section: Any) -> Iterator[str]:
    descriptions = _key_docstrings(section)
    for key in dataclasses.fields(section):
        default, text = _default(key.default), descriptions.get(key.name, "")
        yield f"* `{key.name}`{default and f' ({default})'}{text and f': {text}'}\n"


def _key_docstrings(section: type) -> dict[str, str]:
    """Return the docstring of each key in a configuration section, read from the source."""
    tree = ast.parse(inspect.getsource(configuration))
    body = next(
        n.body for n in tree.body if isinstance(n, ast.ClassDef) and n.name == section.__name__
    )
    descriptions = {}
    for key, text in pairwise(body):
        if (
            isinstance(key, ast.AnnAssign)
            and isinstance(key.target, ast.Name)
            and isinstance(text, ast.Expr)
            and isinstance(text.value, ast.Constant)
        ):
            descriptions[key.target.id] = " ".join(str(text.value.value).split())
    return descriptions


def _default(value: object) -> str:
    if value in ("", ()):
        return ""
    if isinstance(value, int) and value >= 1 << 20 and not value % (1 << 20):
        return f"{value >> 20} MiB"
    return f"`{value}`"
