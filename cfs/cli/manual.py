"""Generates man pages, completion data and reference pages: `python -m cfs.cli.manual DIR`.

Each command gets `cfs-COMMAND.1`, and `cfs.1` is the overview. A test compares the output with the
committed files, so they cannot drift from the commands.
"""

from __future__ import annotations

import inspect
import sys
from pathlib import Path
from typing import Any

import typer.main

from cfs.cli import completion, formats, recoveries_page, reference, settings_page
from cfs.cli.examples import examples_of
from cfs.cli.main import tree
from cfs.fs.gateway.s3 import manual as s3_manual
from cfs.fs.metrics import alerts, grafana
from cfs.fs.metrics.manual import page as metrics_page

SECTION = "1"

EXIT_CODES = (
    ("0", "success"),
    ("1", "refused by the file system or the cluster"),
    ("2", "wrong usage or configuration"),
    ("3", "a process could not be started or stopped"),
    ("4", "the cluster does not respond"),
)


_CLUSTER_SELECTION = (
    "A command finds its identity directory (an administrator's or a client's) automatically.",
    "It uses the first of these that applies:",
    "the option --dir;",
    "the variable CFS_DIR;",
    "the mount that contains the given path or the working directory;",
    "the cluster that 'cfs up' created in the working directory or an ancestor;",
    "/etc/cfs, then /var/lib/cfs.",
    "",
    "Each may be an identity's own directory or one that holds several, as /var/lib/cfs does.",
    "--state is an alias of --dir.",
    "",
    "Directories that you cannot read are skipped. So are the clusters listed in the variable",
    "CFS_EXCLUDE_CLUSTERS (cluster_id of 'cfs status --json', separated by commas): name those",
    "with --dir or CFS_DIR.",
)
_VALUES = (
    "Sizes, rates and counts are written 800K, 10G, 1.5 TiB, 100000; K is 1024.",
    "Durations are written 90s, 30m, 12h, 7d, 2w, 6mo, 1y, 1h30m; an age may also be a date.",
    "Fractions are written 0.8 or 80%.",
    'cfs.toml accepts the same forms as strings: cache_bytes = "256M".',
    "",
    ("Names are printed verbatim, except that control characters are escaped as \\x1b or \\n, and"),
    "a byte that is not UTF-8 as \\xff; --json gives exact names.",
)
_JSON_OUTPUT = (
    "With --json, a query prints one JSON value.",
    "A command that makes changes prints events, one JSON object per line,",
    "whose field 'event' names the action.",
    "A failure is printed as an object on the last line of standard error,",
    "with the fields 'error' (the message) and 'exit_code'.",
    "Existing fields are stable; later releases may add new ones.",
)


def pages() -> dict[str, str]:
    """Return the roff source of every generated man page, by file name."""
    root: Any = typer.main.get_command(tree())
    sources: dict[str, str] = {}
    commands = list(_walk(root, "cfs"))
    for name, command in commands:
        sources[f"{name.replace(' ', '-')}.{SECTION}"] = _page(name, command)
    sources[f"cfs.{SECTION}"] = _overview(root, commands)
    return sources


def _walk(command: Any, name: str) -> Any:
    for word, child in sorted(getattr(command, "commands", {}).items()):
        full = f"{name} {word}"
        if child.hidden:
            continue
        if hasattr(child, "commands"):
            yield from _walk(child, full)
        else:
            yield full, child


def _overview(root: Any, commands: list[tuple[str, Any]]) -> str:
    lines = _head("cfs", _first(root.help or ""))
    lines += [".SH SYNOPSIS", ".B cfs", ".I COMMAND", "[\\fIOPTIONS\\fR]", ".SH COMMANDS"]
    for name, command in commands:
        page = name.replace(" ", "-")
        lines += [".TP", f".BR {_escape(page)} (1)", _escape(_first(command.help or ""))]
    lines += [".SH OPTIONS", ".TP", ".B \\-\\-install\\-completion"]
    lines += ["Install completion for the current shell."]
    lines += [".TP", ".B \\-\\-verbose", "Print which cluster was selected, and why."]
    lines += [
        ".SH CLUSTER SELECTION",
        *(_escape(line) if line else ".PP" for line in _CLUSTER_SELECTION),
    ]
    lines += [".SH VALUES", *(_escape(line) if line else ".PP" for line in _VALUES)]
    lines += [".SH JSON OUTPUT", *map(_escape, _JSON_OUTPUT)]
    return _tail(lines)


def _page(name: str, command: Any) -> str:
    text = inspect.cleandoc(command.help or "")
    lines = _head(name.replace(" ", "-"), _first(text))
    options = [
        p
        for p in command.params
        if p.param_type_name == "option" and p.name != "help" and not p.hidden
    ]
    arguments = [p for p in command.params if p.param_type_name == "argument"]
    lines += [".SH SYNOPSIS", f".B {_escape(name)}", "[\\fIOPTIONS\\fR]"]
    lines += [f".I {_escape(str(a.name).upper())}" for a in arguments]
    lines += [".SH DESCRIPTION", *[_escape(line) if line else ".PP" for line in text.split("\n")]]
    if arguments or options:
        lines.append(".SH OPTIONS")
    for argument in arguments:
        shown = _escape(str(argument.name).upper())
        lines += [".TP", f".I {shown}", _escape(argument.help or "")]
    for option in options:
        value = "" if option.is_flag else f" \\fI{_escape(str(option.name).upper())}\\fR"
        names = " / ".join(
            ", ".join(f"\\fB{_escape(flag)}\\fR" for flag in flags)
            for flags in (option.opts, option.secondary_opts)
            if flags
        )
        lines += [".TP", names + value, _escape((option.help or "") + _note(option))]
    lines += [".SH EXAMPLES", ".nf", *map(_escape, examples_of(name)), ".fi"]
    return _tail(lines)


def _note(option: Any) -> str:
    if option.required:
        return " Required."
    if isinstance(option.show_default, str):
        return f" Default: {option.show_default}."
    default = option.default
    if default in (None, "", False) or callable(default) or option.is_flag:
        return ""
    return f" Default: {default}."


def _head(name: str, summary: str) -> list[str]:
    return [
        f'.TH {name.upper()} {SECTION} "" "CFS" "CFS manual"',
        ".SH NAME",
        f"{_escape(name)} \\- {_escape(summary.rstrip('.'))}",
    ]


def _tail(lines: list[str]) -> str:
    lines.append(".SH EXIT STATUS")
    for code, meaning in EXIT_CODES:
        lines += [".TP", f".B {code}", _escape(meaning)]
    lines += [".SH SEE ALSO", ".BR cfs (1),", ".BR cfs\\-glossary (7)"]
    return "\n".join(lines) + "\n"


def _first(text: str) -> str:
    return text.strip().split("\n")[0]


def _escape(text: str) -> str:
    escaped = text.replace("\\", "\\\\").replace("-", "\\-")
    return "\\&" + escaped if escaped.startswith((".", "'")) else escaped


def write(directory: Path) -> None:
    """Write every generated man page into `directory`."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in pages().items():
        (directory / name).write_text(text)


if __name__ == "__main__":
    write(Path(sys.argv[1]))
    Path("docs/configuration.md").write_text(reference.page())
    Path("docs/metrics.md").write_text(metrics_page())
    Path("packaging/prometheus/prometheus-rules.yml").write_text(alerts.text())
    for name, text in grafana.files().items():
        Path("packaging/grafana", name).write_text(text)
    s3_manual.PAGE.write_text(s3_manual.page(s3_manual.PAGE.read_text()))
    formats.PAGE.write_text(formats.page(formats.PAGE.read_text()))
    settings_page.PAGE.write_text(settings_page.page(settings_page.PAGE.read_text()))
    recoveries_page.PAGE.write_text(recoveries_page.page(recoveries_page.PAGE.read_text()))
    completion.FILE.write_text(completion.text_of(typer.main.get_command(tree())))
