"""The option `--metrics`, the same for every process that runs for long."""

from __future__ import annotations

from typing import Annotated

import typer

from cfs.fs.node.quantity import address_of


def _checked(text: str) -> str:
    """Refuse what is no address before anything is started. Raises ConfigurationError."""
    if text:
        address_of(text)
    return text


Metrics = Annotated[
    str,
    typer.Option(
        "--metrics", callback=_checked,
        help="Answer /metrics and /health at HOST:PORT; else as cfs.toml says.",
    ),
]  # fmt: skip
