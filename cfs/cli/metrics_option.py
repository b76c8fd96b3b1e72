"""The `--metrics` option, shared by all long-running processes."""

from __future__ import annotations

from typing import Annotated

import typer

from cfs.fs.node.quantity import parse_address


def _validate_address(text: str) -> str:
    """Validate the listen address before anything starts. Raises ConfigurationError."""
    if text:
        parse_address(text)
    return text


Metrics = Annotated[
    str,
    typer.Option(
        "--metrics",
        callback=_validate_address,
        help="Serve /metrics and /health at HOST:PORT. Default: from cfs.toml.",
    ),
]
