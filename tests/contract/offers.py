"""Checks that the CLI and Python API stay backward compatible with a recorded baseline.

The baseline is `offers.txt`, which has one promise per line.

    cfs node join                         the command exists
    cfs node join --port INTEGER          it takes this option; TEXT accepts any value
    cfs node join --name TEXT needed      the option is required
    cfs admin events --limit = -n         two names of one option
    cfs admin events --limit else 50      the default value
    cfs clone SOURCE is 1 needed          an argument and its position; `...` means repeatable
    cfs status --json: nodes[].name text  a field of the JSON output
    cfs clone --json: event started       a field and one of its values
    exit 4 DeadlineExceeded               the exit code for this error
    files.read LENGTH is 3 needed         a parameter in the Python API of `open_files`

The interface may grow as long as each old line stays true: a required option may become optional, a
number may become text, and a null field may get a value. `make offers` therefore only adds or
widens lines.
"""

from __future__ import annotations

import inspect
import json
import os
import re
import sys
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
"""The value types of CLI options, narrowest first; each also accepts the earlier ones."""
_WIDEST = {"int": 1, "int range": 1, "float": 2}
_KEYED_BY_DATA = {"counters", "nodes", "slow"}
"""JSON output objects whose keys vary with the data, and so are not part of the schema.

Numeric keys are detected automatically.
"""

Offer = tuple[str, ...]
"""A CLI or API feature as a line of the compatibility baseline, then the lines it implies.

The baseline is `offers.txt`.
"""


def check(offers: Iterable[Offer], command: str = "") -> None:
    """Fail if the CLI, or a command's JSON output, breaks the backward compatibility baseline.

    Under `make offers`, new lines are recorded.
    """
    offered, lines = list(offers), _recorded()
    promised = {line for line in lines if _subject(line) == command}
    wrong = broken(offered, promised)
    if wrong:
        raise AssertionError("\n".join(["incompatible interface changes:", *wrong]))
    if os.environ.get(ADD):
        lines -= {lesser for offer in offered for lesser in offer[1:]}
        lines = _without_redundant_nulls(lines | {offer[0] for offer in offered})
        FILE.write_text("".join(f"{line}\n" for line in sorted(lines)))


def check_answers(command: str, *outputs: str) -> None:
    """Check that a command's `--json` output still has every field published earlier.

    The output is one value or one per line. `offers.txt` lists the published fields.
    """
    check(
        ((f"{command}{ANSWER}{field}",) for text in outputs for field in _output_fields(text)),
        command,
    )


def command_of(words: Iterable[Any]) -> str:
    """Return the name of the command with JSON output that an argument list invokes."""
    line = f"cfs {' '.join(map(str, words))} "
    return next(name for name in _taking_json(_recorded()) if line.startswith(f"{name} "))


def answering() -> set[str]:
    """Return the CLI commands whose JSON output is checked for backward compatibility.

    These have recorded JSON fields; under `make offers`, they are all with `--json`.
    """
    if os.environ.get(ADD):
        return _taking_json({offer[0] for offer in of_commands()})
    return {_subject(line) for line in _recorded()} - {""}


def _taking_json(lines: set[str]) -> set[str]:
    return {line.removesuffix(" --json") for line in lines if line.endswith(" --json")}


def _recorded() -> set[str]:
    return set(FILE.read_text().splitlines())


def of_commands() -> Iterator[Offer]:
    """Describe every CLI command, option and exit code, for the backward compatibility check."""
    yield from of_command(typer.main.get_command(tree()), "cfs")
    failures = [CfsError]
    for failure in failures:
        failures += failure.__subclasses__()
        public = failure.__module__ in {
            "cfs.core.errors",
            "cfs.fs.node.processes",
            "cfs.fs.node.quantity",
        }
        if public:  # other imported subclasses are not part of the interface
            for name, value in vars(sys.modules[failure.__module__]).items():
                if value is failure:  # also under a former name
                    yield (f"exit {exit_code_of(failure.__new__(failure))} {name}",)


def of_functions() -> Iterator[Offer]:
    """Describe the client's async Python methods, for the backward compatibility check."""
    ports = ("pool", "view", "uploader", "fetcher", "clock")
    files = Files(**{port: MagicMock(cache_bytes_max=0) for port in ports}, name="a")
    for name, function in inspect.getmembers(files, inspect.iscoroutinefunction):
        yield (f"files.{name}",)
        for place, parameter in enumerate(inspect.signature(function).parameters.values(), 1):
            places = (
                (f" is {place}", "") if parameter.kind is parameter.POSITIONAL_OR_KEYWORD else ("",)
            )
            needed = (NEEDED,) if parameter.default is parameter.empty else ("", NEEDED)
            yield _combinations((f"files.{name} {parameter.name.upper()}",), places, needed)


def of_command(command: Any, name: str) -> Iterator[Offer]:
    """Describe a CLI command's parameters and subcommands, for the compatibility check."""
    yield (name,)
    place = 0
    for parameter in command.params:
        needed = (NEEDED,) if parameter.required else ("", NEEDED)
        if parameter.param_type_name == "argument":
            place += 1
            again = ("...", "") if parameter.nargs < 0 else ("",)
            yield _combinations(
                (f"{name} {parameter.name.upper()}",), again, (f" is {place}",), needed
            )
            continue
        for names in map(sorted, (parameter.opts, parameter.secondary_opts)):
            yield from ((f"{name} {flag} = {other}",) for flag, other in combinations(names, 2))
            yield from (
                _combinations((f"{name} {flag}",), _value_types(parameter), needed)
                for flag in names
            )
        if parameter.show_default is True and parameter.default not in (None, "", False):
            yield (f"{name} {parameter.opts[0]} else {parameter.default}",)
    for word, below in getattr(command, "commands", {}).items():
        yield from of_command(below, f"{name} {word}")


def _value_types(option: Any) -> Offer:
    if option.is_flag:
        return ("",)
    kinds = tuple(reversed(KINDS[: _WIDEST.get(option.type.name)]))
    return _combinations((" ",), kinds, ("...", "") if option.multiple else ("",))


def _combinations(*parts: Offer) -> Offer:
    """Return the variants of a line of the CLI compatibility baseline, most permissive first.

    Each variant concatenates one alternative per part.
    """
    return tuple(map("".join, product(*parts)))


def _output_fields(output: str) -> Iterator[str]:
    try:
        yield from _fields(json.loads(output))
    except json.JSONDecodeError:
        for line in output.splitlines():
            yield from _fields(json.loads(line))


def _fields(value: Any, name: str = "") -> Iterator[str]:
    match value:
        case dict(inner) if inner:
            by_data = name.rpartition(".")[2] in _KEYED_BY_DATA
            for key, item in inner.items():
                shown = "*" if by_data or key.isdecimal() else key
                yield from _fields(item, f"{name}.{shown}".lstrip("."))
        case list(inner) if inner:
            for item in inner:
                yield from _fields(item, f"{name}[]")
        case "progress" if name == "event":
            pass  # a job may finish before the first poll
        case str() if "too busy" in name:
            pass  # fsck has these fields only if it has skipped something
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
    """Return the backward-incompatible CLI or API changes, including newly required parameters."""
    offered, old = list(offers), set(promised)
    lines = _without_redundant_nulls({line for offer in offered for line in offer})
    gone = {item for item in old - lines if not _refinements(item, lines)}
    gone -= {item for empty in lines if empty.endswith(NULL) for item in _refinements(empty, gone)}
    return sorted(gone) + [
        f"{line}, newly"
        for line, *_ in offered
        if line.endswith(NEEDED) and line not in old and _owner(line) in old
    ]


def _without_redundant_nulls(lines: set[str]) -> set[str]:
    """Filter a list of JSON fields and types, dropping `null` where another type is known."""
    return {line for line in lines if not _refinements(line, lines)}


def _refinements(line: str, lines: set[str]) -> set[str]:
    """Given a schema line that types a JSON field as `null`, return lines with its real type."""
    if not line.endswith(NULL):
        return set()
    name = line.removesuffix(NULL)
    return {
        item for item in lines - {line} if item.startswith((f"{name} ", f"{name}.", f"{name}["))
    }


def _subject(line: str) -> str:
    """Return the CLI command named in a line that describes a JSON output field, else ""."""
    command, about, _ = line.partition(ANSWER)
    return command if about else ""


def _owner(line: str) -> str:
    return re.split(r" (?=-|[A-Z])", line)[0]
