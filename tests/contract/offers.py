"""What `cfs` offers to those who type it and to programs: `offers.txt`, one line an offer.

    cfs node join                         the command is there
    cfs node join --port INTEGER          it takes this option; TEXT may be anything
    cfs node join --name TEXT needed      and does not work without
    cfs admin events --limit = -n         two names of one option
    cfs admin events --limit else 50      what counts when it is left away
    cfs clone SOURCE is 1 needed          an argument, by its place; with `...` it may come again
    cfs status --json: nodes[].name text  a field of the answer
    cfs clone --json: event started       the same, and this value of it
    exit 4 DeadlineExceeded               how a command ends that fails so
    files.read LENGTH is 3 needed         the same of what `open_files` gives to Python

What is offered may grow, and its old line stays true: what was needed may be left away, a number
become a text, what was null have a value. So `make offers` adds lines, or has one say more.
"""

from __future__ import annotations

import inspect
import json
import os
import re
from collections.abc import Iterable, Iterator
from itertools import combinations, product
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import typer

from cfs.cli.main import exit_code_of, tree
from cfs.core.errors import CfsError
from cfs.fs.client.files import Files

FILE = Path(__file__).with_name("offers.txt")
ADD = "CFS_ADD_OFFERS"
ANSWER = " --json: "
NEEDED = " needed"
NULL = " null"
KINDS = ("INTEGER", "NUMBER", "TEXT")
"""What an option takes; one that takes the later takes those before it, too."""
_WIDEST = {"int": 1, "int range": 1, "float": 2}
_KEYED_BY_DATA = {"counters", "nodes", "slow"}
"""Fields with names as keys; where keys are numbers, it is seen."""

Offer = tuple[str, ...]
"""A line, and the lesser lines that are true with it."""


def check(offers: Iterable[Offer], command: str = "") -> None:
    """Fail unless all that was offered is: by the command line, or in the answers of a command.

    `make offers` has what is new kept.
    """
    offered, lines = list(offers), _recorded()
    promised = {line for line in lines if _subject(line) == command}
    wrong = broken(offered, promised)
    if wrong:
        raise AssertionError("\n".join(["no more as it was offered:", *wrong]))
    if os.environ.get(ADD):
        lines -= {lesser for offer in offered for lesser in offer[1:]}
        lines = _telling(lines | {offer[0] for offer in offered})
        FILE.write_text("".join(f"{line}\n" for line in sorted(lines)))


def check_answers(command: str, *said: str) -> None:
    """Do the same for what a command said with `--json`: one value, or one a line."""
    check(((f"{command}{ANSWER}{field}",) for text in said for field in _told(text)), command)


def command_of(words: Iterable[Any]) -> str:
    """Name the command that somebody types, of those that take `--json`."""
    line = f"cfs {' '.join(map(str, words))} "
    return next(name for name in _taking_json(_recorded()) if line.startswith(f"{name} "))


def answering() -> set[str]:
    """Name the commands whose answers are known; for `make offers`, all that take `--json`."""
    if os.environ.get(ADD):
        return _taking_json({offer[0] for offer in of_commands()})
    return {_subject(line) for line in _recorded()} - {""}


def _taking_json(lines: set[str]) -> set[str]:
    return {line.removesuffix(" --json") for line in lines if line.endswith(" --json")}


def _recorded() -> set[str]:
    return set(FILE.read_text().splitlines())


def of_commands() -> Iterator[Offer]:
    """Yield what the command line offers."""
    yield from of_command(typer.main.get_command(tree()), "cfs")
    failures = [CfsError]
    for failure in failures:
        failures += failure.__subclasses__()
        public = failure.__module__ in {
            "cfs.core.errors",
            "cfs.fs.node.processes",
            "cfs.fs.node.quantity",
        }
        if public:  # others that happen to be read are told as these
            yield (f"exit {exit_code_of(failure.__new__(failure))} {failure.__name__}",)


def of_functions() -> Iterator[Offer]:
    """Yield what a program may await of what `open_files` gives it."""
    ports = ("pool", "view", "uploader", "fetcher", "clock")
    files = Files(**{port: MagicMock() for port in ports}, name="a")
    for name, function in inspect.getmembers(files, inspect.iscoroutinefunction):
        yield (f"files.{name}",)
        for place, one in enumerate(inspect.signature(function).parameters.values(), 1):
            places = (f" is {place}", "") if one.kind is one.POSITIONAL_OR_KEYWORD else ("",)
            needed = (NEEDED,) if one.default is one.empty else ("", NEEDED)
            yield _each((f"files.{name} {one.name.upper()}",), places, needed)


def of_command(command: Any, name: str) -> Iterator[Offer]:
    """Yield what a command offers, and those below it."""
    yield (name,)
    place = 0
    for parameter in command.params:
        needed = (NEEDED,) if parameter.required else ("", NEEDED)
        if parameter.param_type_name == "argument":
            place += 1
            again = ("...", "") if parameter.nargs < 0 else ("",)
            yield _each((f"{name} {parameter.name.upper()}",), again, (f" is {place}",), needed)
            continue
        for names in map(sorted, (parameter.opts, parameter.secondary_opts)):
            yield from ((f"{name} {one} = {other}",) for one, other in combinations(names, 2))
            yield from (_each((f"{name} {one}",), _taken(parameter), needed) for one in names)
        if parameter.show_default is True and parameter.default not in (None, "", False):
            yield (f"{name} {parameter.opts[0]} else {parameter.default}",)
    for word, below in getattr(command, "commands", {}).items():
        yield from of_command(below, f"{name} {word}")


def _taken(option: Any) -> Offer:
    if option.is_flag:
        return ("",)
    kinds = tuple(reversed(KINDS[: _WIDEST.get(option.type.name)]))
    return _each((" ",), kinds, ("...", "") if option.multiple else ("",))


def _each(*parts: Offer) -> Offer:
    """Put parts together in every way; first, the first of each."""
    return tuple(map("".join, product(*parts)))


def _told(said: str) -> Iterator[str]:
    try:
        yield from _fields(json.loads(said))
    except json.JSONDecodeError:
        for line in said.splitlines():
            yield from _fields(json.loads(line))


def _fields(value: Any, name: str = "") -> Iterator[str]:
    match value:
        case dict(inner) if inner:
            by_data = name.rpartition(".")[2] in _KEYED_BY_DATA
            for key, one in inner.items():
                shown = "*" if by_data or key.isdecimal() else key
                yield from _fields(one, f"{name}.{shown}".lstrip("."))
        case list(inner) if inner:
            for one in inner:
                yield from _fields(one, f"{name}[]")
        case "progress" if name == "event":
            pass  # a job may be over before anybody looks
        case str() if name == "event":
            yield f"event {value}"
        case bool():
            yield f"{name} truth"
        case int() | float():
            yield f"{name} number"
        case str():
            yield f"{name} text"
        case _:
            yield f"{name}{NULL}"


def broken(offers: Iterable[Offer], promised: Iterable[str]) -> list[str]:
    """Give what was promised and is not offered, and what an old command newly needs."""
    offered, old = list(offers), set(promised)
    lines = _telling({line for offer in offered for line in offer})
    gone = {one for one in old - lines if not _more(one, lines)}
    gone -= {one for empty in lines if empty.endswith(NULL) for one in _more(empty, gone)}
    return sorted(gone) + [
        f"{line}, newly"
        for line, *_ in offered
        if line.endswith(NEEDED) and line not in old and _of_whom(line) in old
    ]


def _telling(lines: set[str]) -> set[str]:
    """Leave out that a field was empty where it had a value, too."""
    return {line for line in lines if not _more(line, lines)}


def _more(line: str, lines: set[str]) -> set[str]:
    """Give what else is said of a field that a line has empty."""
    if not line.endswith(NULL):
        return set()
    name = line.removesuffix(NULL)
    return {one for one in lines - {line} if one.startswith((f"{name} ", f"{name}.", f"{name}["))}


def _subject(line: str) -> str:
    """Give whose answers a line is about; empty: it is about the command line."""
    command, about, _ = line.partition(ANSWER)
    return command if about else ""


def _of_whom(line: str) -> str:
    return re.split(r" (?=-|[A-Z])", line)[0]
