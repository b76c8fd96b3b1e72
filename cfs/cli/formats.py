"""Generates the list of stored formats in `docs/design/formats.md` from the source."""

from __future__ import annotations

import importlib
import re
from pathlib import Path
from typing import NamedTuple

import cfs
from cfs.core import levels
from cfs.core.formats import Format

PAGE = Path("docs/design/formats.md")
_ROOT = Path(cfs.__file__).parent
_OWNED = re.compile(r"^(\w+) = Format\(", re.MULTILINE)
_BEGIN, _END = "<!-- `make man` writes this list -->\n", "<!-- to here -->\n"


class Owned(NamedTuple):
    """A stored format, and the module that documents its byte layout."""

    module: str
    format: Format


def formats() -> list[Owned]:
    """Return every declared stored format, sorted by module."""
    declared = []
    for path in sorted(_ROOT.rglob("*.py")):
        if names := _OWNED.findall(path.read_text()):
            module = ".".join(("cfs", *path.relative_to(_ROOT).with_suffix("").parts))
            owner = importlib.import_module(module)
            declared += [Owned(module, getattr(owner, name)) for name in names]
    return declared


def table() -> str:
    """Return the Markdown list of formats, grouped by how an unknown version is handled."""
    by_handling: dict[str, list[str]] = {}
    for module, format_ in formats():
        parts = [format_.name, f"`{module.removeprefix('cfs.')}`"]
        if format_.levels:
            parts.insert(1, str(format_.version))
        if format_.levels and format_.levels[-1] > levels.OLDEST:
            parts.insert(2, f"(level {format_.levels[-1]})")
        by_handling.setdefault(format_.unknown, []).append(" ".join(parts))
    return "".join(
        f"* {'; '.join(entries)} → {unknown}\n" for unknown, entries in by_handling.items()
    )


def page(text: str) -> str:
    """Return the document on stored formats with its generated list updated."""
    before, _, rest = text.partition(_BEGIN)
    _, _, after = rest.partition(_END)
    return f"{before}{_BEGIN}\n{table()}\n{_END}{after}"
