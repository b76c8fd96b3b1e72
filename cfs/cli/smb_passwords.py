"""Reads the password of an SMB or domain user, which is never an argument of a command."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from cfs.fs.node.configuration import ConfigurationError

PASSWORD_MAX = 256
"""The longest password that Windows accepts."""
PasswordStdin = Annotated[
    bool, typer.Option("--password-stdin", help="Read the password from standard input.")
]


def read_password(*, from_stdin: bool, prompt: str = "Password", confirm: bool = True) -> str:
    """Return the first line of standard input, or ask at the terminal."""
    if from_stdin:
        line = sys.stdin.buffer.readline(8 * PASSWORD_MAX)
        password = line.rstrip(b"\r\n").decode(errors="surrogateescape")
    elif sys.stdin.isatty():
        password = typer.prompt(prompt, hide_input=True, confirmation_prompt=confirm, err=True)
    else:
        raise ConfigurationError("there is no terminal to ask for a password; use --password-stdin")
    if not 0 < len(password) <= PASSWORD_MAX or not password.isprintable():
        raise ConfigurationError(
            f"the password is not valid; use 1 to {PASSWORD_MAX} printable characters"
        )
    return password
