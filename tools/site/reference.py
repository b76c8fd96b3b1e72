"""Generates the site's command reference and glossary from the man pages.

They use few roff requests, so the conversion is exact and both forms have one source.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

_SHARED = {"EXIT STATUS", "SEE ALSO"}
"""The sections that are the same for every command, and appear only in the overview."""


def pages(man: Path) -> dict[str, str]:
    """Return the Markdown of the overview, and of one page for each top-level command."""
    result = {"cfs": _page("cfs", man / "cfs.1", omit={"COMMANDS", "SEE ALSO"})}
    commands = sorted((_command(path), path) for path in man.glob("cfs-*.1"))
    for word, group in groupby(commands, key=lambda command: command[0].split()[1]):
        parts = [(name, _page(name, path, omit=_SHARED)) for name, path in group]
        title = f"cfs {word}"
        result[title] = "\n".join(
            [text for name, text in parts if name == title]
            or [f"# {title}\n", *(f"#{text}" for _, text in parts)]
        )
    return result


def glossary(man: Path) -> str:
    """Return the Markdown of the glossary."""
    return _page("Glossary", man / "cfs-glossary.7", omit={"SEE ALSO"})


def _command(path: Path) -> str:
    synopsis = path.read_text().split(".SH SYNOPSIS\n.B ")[1]
    return _plain(synopsis.splitlines()[0])


def _page(title: str, path: Path, *, omit: set[str]) -> str:
    lines = [f"# {title}"]
    for section in path.read_text().split("\n.SH ")[1:]:
        name, *body = section.splitlines()
        if name == "SYNOPSIS":
            lines += ["", "    " + " ".join(map(_plain, body))]
        elif name == "EXAMPLES":
            lines += ["", "```sh", *map(_plain, body[1:-1]), "```"]
        elif name not in {"NAME", *omit}:
            if name not in {"DESCRIPTION", "OPTIONS", "TERMS"}:
                lines += ["", f"**{name.capitalize().replace('Json', 'JSON')}**"]
            lines += ["", *_paragraphs(body)]
    return "\n".join(lines) + "\n"


def _paragraphs(body: list[str]) -> Iterator[str]:
    lines = iter(body)
    for line in lines:
        if line == ".PP":
            yield ""
        elif line == ".TP":
            yield from ("", f"`{_plain(next(lines))}`", f": {_escaped(next(lines, ''))}")
        else:
            yield _escaped(line)


def _plain(line: str) -> str:
    line = re.sub(r"^\.[BI] ", "", line)
    return re.sub(r"\\(f[BIR]|&)|\\(.)", lambda escape: escape[2] or "", line)


def _escaped(line: str) -> str:
    """Return a line's text, with everything but code spans protected from Markdown."""
    return re.sub(
        r"(`[^`]+`)|[\\*_<\[#]", lambda mark: mark[1] or f"&#{ord(mark[0])};", _plain(line)
    )
