"""Streams rows that contain file names as a table, CSV or JSON.

Tables and CSV escape control characters, so that a row is always one line. CSV also puts an
apostrophe before text that a spreadsheet would run as a formula. JSON has the exact values.
"""

from __future__ import annotations

import csv
import json
import os
import sys
from collections.abc import Collection, Iterable, Sequence
from itertools import chain
from typing import Annotated, Any

import typer
from rich.cells import cell_len

from cfs.fs.display.escaping import one_line
from cfs.fs.node.quantity import ConfigurationError

Csv = Annotated[
    bool, typer.Option("--csv", help="Print CSV that is safe to open in a spreadsheet.")
]
Page = Sequence[Sequence[Any]]

PADDING_MAX = 80
"""Longer values overflow their column instead of widening every row."""
_FORMULA_STARTS = tuple("=+-@\uff1d\uff0b\uff0d\uff20")


def one_format(**formats: bool) -> None:
    """Raise ConfigurationError if more than one output option is set."""
    chosen = [f"--{name}" for name, is_set in formats.items() if is_set]
    if len(chosen) > 1:
        raise ConfigurationError(f"{' and '.join(chosen)} cannot be combined; choose one")


def print_table(columns: Sequence[str], pages: Iterable[Page], right: Collection[int]) -> None:
    """Print aligned columns, sized by the first page; `right` lists the right-aligned ones."""
    rest = iter(pages)
    first = [columns, *next(rest)]
    widths = [
        min(PADDING_MAX, max(cell_len(_text(value)) for value in column))
        for column in zip(*first, strict=True)
    ]
    if len(columns) - 1 not in right:
        widths[-1] = 0
    for row in chain(first, chain.from_iterable(rest)):
        cells = []
        for number, text in enumerate(map(_text, row)):
            padding = " " * (widths[number] - cell_len(text))
            cells.append(padding + text if number in right else text + padding)
        sys.stdout.write("  ".join(cells) + "\n")


def print_csv(columns: Sequence[str], pages: Iterable[Page]) -> None:
    """Print CSV with a header, quoting all text."""
    writer = csv.writer(sys.stdout, quoting=csv.QUOTE_NONNUMERIC, lineterminator="\n")
    writer.writerows(map(_csv_value, row) for row in chain([columns], chain.from_iterable(pages)))


def print_json(rows: Iterable[object], **fields: object) -> None:
    """Print one JSON object with at least one field, followed by `rows`."""
    sys.stdout.write(json.dumps(fields)[:-1] + ', "rows": [')
    for number, row in enumerate(rows):
        sys.stdout.write((",\n" if number else "\n") + json.dumps(row, default=os.fsdecode))
    sys.stdout.write("\n]}\n")


def _text(value: object) -> str:
    if value is None:
        return ""
    return one_line(os.fsdecode(value) if isinstance(value, bytes) else value)


def _csv_value(value: object) -> object:
    if isinstance(value, int | float):
        return value
    text = _text(value)
    return "'" + text if text.lstrip().startswith(_FORMULA_STARTS) else text
