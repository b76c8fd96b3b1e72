"""Names and messages are printed literally and cannot control the terminal."""

import ast
import io
import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest
from rich.table import Table

from cfs.cli.commands.jobs import Bar
from cfs.cli.output import screen
from cfs.cli.output.screen import Console, styled
from cfs.core.api.admin import Job
from cfs.fs.display.escaping import one_line, quoted

COMMANDS = Path(screen.__file__).parents[1]
NAMES = ["[id]", "a[/b]", "[red]", "[/]", ":smile:", "[link=x]y", "\\[x]", "a  b", "Größe ☃"]
HOSTILE = "x\x1b[2J\x1b]0;t\x07\r\x9b1mé\u202e"
HARMLESS = "x\\x1b[2J\\x1b]0;t\\x07\\r\\x9b1mé\\u202e"


def printed(*things, terminal=False):
    sink = io.StringIO()
    Console(file=sink, width=200, force_terminal=terminal).print(*things)
    return sink.getvalue()


@pytest.mark.parametrize("name", NAMES)
def test_a_name_is_printed_as_it_is(name):
    table = Table("column")
    table.add_row(name)
    for thing in (name, table, styled(name, "yellow")):
        assert name in printed(thing)


def test_a_name_cannot_control_the_terminal(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")  # a dumb terminal rightly gets no colours
    table = Table("column")
    table.add_row(HOSTILE)
    for thing in (HOSTILE, table, styled(HOSTILE, "yellow")):
        assert HARMLESS in printed(thing)
    assert "\x1b[33mx\\x1b[2J" in printed(styled(HOSTILE, "yellow"), terminal=True)


def test_a_progress_line_shows_names_as_they_are(capsys):
    job = Job(
        id=1,
        kind="scrub",
        state="running",
        done=1,
        total=2,
        unit="files",
        speed=0,
        eta_s=None,
        rate=0,
        findings=0,
        message="at [id]/a[/b]",
        last_error=HOSTILE,
        started_by="me",
        started_ms=0,
        updated_ms=0,
        result={},
    )
    bar = Bar()
    bar(job)
    bar.stop()
    assert f"at [id]/a[/b] ({HARMLESS})" in capsys.readouterr().out


def test_one_line_stays_one_line():
    assert one_line("a\nb\tc\u2028" + os.fsdecode(b"\xff")) == "a\\nb\\tc\\u2028\\xff"


@pytest.mark.parametrize("name", ["a b", "it's", "plain", "a\nb'\\c", os.fsdecode(b"\xffx"), "$x"])
def test_a_quoted_path_round_trips_through_the_shell(name):
    result = subprocess.run(
        ["bash", "-c", f"printf %s {quoted(name)}"], capture_output=True, check=True
    )
    assert result.stdout == os.fsencode(name)


def test_echo_escapes_control_characters_but_rich_keeps_its_colours():
    program = f"""
import sys, typer
from rich.live import Live
from cfs.cli.commands.jobs import Bar
from cfs.cli.output.screen import Console, styled
from cfs.cli.output.streams import guard
guard()
typer.echo({HOSTILE!r} + "\\udcff")
print("\\udcff[id]")
with Live(refresh_per_second=1) as live:
    live.update(styled("[id]\\udcfe", "red"))
"""
    controller, terminal = pty.openpty()
    subprocess.run(
        [sys.executable, "-c", program],
        stdout=terminal,
        check=True,
        env={**os.environ, "TERM": "xterm"},
    )
    os.close(terminal)
    seen = os.read(controller, 1 << 16).decode()
    os.close(controller)
    assert seen.startswith(f"{HARMLESS}\\xff\r\n\\xff[id]\r\n")
    assert "\x1b[31m[id]\\xfe\x1b[0m" in seen


def test_a_command_prints_names_literally(tmp_path):
    (tmp_path / "master.key").write_bytes(bytes(32))
    out = os.fsencode(tmp_path / f"[id]{HOSTILE}") + b"\xff"
    words = [sys.executable, "-m", "cfs.cli.main", "key", "split", "--dir", tmp_path, "--out", out]
    done = subprocess.run(words, capture_output=True, check=True)
    assert f"[id]{HARMLESS}\\xff: give each" in done.stdout.decode()
    words[-4:] = ["--dir", out]
    done = subprocess.run(words, capture_output=True, check=False)
    assert done.returncode == 1
    assert f"[id]{HARMLESS}\\xff has no master.key" in done.stderr.decode()


def test_all_commands_use_the_escaping_console():
    """All commands print through the console that escapes untrusted text.

    Rich's default console would interpret brackets in names as markup.
    """
    offenders = set()
    for path in COMMANDS.rglob("*.py"):
        text = path.read_text()
        names = {
            name.name
            for node in ast.walk(ast.parse(text))
            if isinstance(node, ast.ImportFrom) and node.module in {"rich", "rich.console"}
            for name in node.names
        }
        if "[/]" in text or names & {"Console", "print"}:
            offenders.add(path.name)
    assert not offenders
