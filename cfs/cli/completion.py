"""Shell completion and command listings, without importing the commands.

Importing all commands takes a second, which is too slow for the Tab key. `make man` therefore
generates `completion.json` from the Typer tree, and a test keeps it current. For each command:

    help       the first line of its help
    options    names, help, and whether each takes a value, is repeatable, is hidden
    arguments  how many values each takes; -1 for any number
    commands   the names of its subcommands
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from typer._completion_classes import completion_init
from typer.core import TyperArgument, TyperCommand, TyperGroup, TyperOption

from cfs.cli.sections import SectionedGroup
from cfs.cli.spellings import FORMER, suggestions

VARIABLE = "_CFS_COMPLETE"
"""The environment variable through which a shell requests completions."""
HELP = ("-h", "--help")
_HARMLESS = (*HELP, "-v", "--verbose")
"""The options of groups that need no code of their own."""
SETTINGS = {
    "color": True,  # otherwise typer strips colour sequences from names
    "help_option_names": list(HELP),
}
"""The context settings shared by all commands."""
FILE = Path(__file__).with_name("completion.json")


class _Group(SectionedGroup):
    """A group of the lightweight tree, which looks for an unknown command in all other groups."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the command that the first argument names, or fail with suggestions."""
        if args[0] in self.commands or args[0].startswith("-") or ctx.resilient_parsing:
            return super().resolve_command(ctx, args)
        group, outer = list[str](), ctx
        while outer.parent is not None:
            group, outer = [outer.info_name, *group], outer.parent
        names = " or ".join(map(repr, suggestions(group, args, _load_index())))
        return ctx.fail(f"No such command {args[0]!r}." + f" Did you mean {names}?" * bool(names))


def text_of(command: Any) -> str:
    """Return the text of `completion.json`, with one line per command."""
    lines = (f"{json.dumps(name)}: {json.dumps(words)}" for name, words in _all(command, "cfs"))
    return "{\n" + ",\n".join(lines) + "\n}\n"


def _all(command: Any, name: str) -> Iterator[tuple[str, dict[str, Any]]]:
    # In display order, which does not depend on the order in which the modules were imported.
    words = command.list_commands(None) if hasattr(command, "commands") else []
    children = {word: command.commands[word] for word in words}
    options = [p for p in command.params if p.param_type_name == "option"]
    yield (
        name,
        {
            "help": (command.help or "").strip().partition("\n")[0],
            "options": [
                [p.opts + p.secondary_opts, p.help, not p.is_flag, p.multiple, p.hidden]
                for p in options
            ],
            "arguments": [p.nargs for p in command.params if p.param_type_name == "argument"],
            "commands": list(children),
        },
    )
    for word, inner in children.items():
        yield from _all(inner, f"{name} {word}")


def complete() -> None:
    """Print the completions that the shell requested, and exit."""
    completion_init()
    _command("cfs", _load_index()).main(prog_name="cfs")


def listing(words: list[str]) -> TyperGroup | None:
    """Return a lightweight command tree for a group's help or an unknown command, else None."""
    index, name = _load_index(), "cfs"
    for word in words:
        if word in index[name]["commands"]:
            name = f"{name} {word}"
        elif not word.startswith("-"):
            break
        elif word not in _HARMLESS:
            return None
    if not index[name]["commands"]:
        return None
    root = _command("cfs", index)
    assert isinstance(root, TyperGroup)
    return root


def _load_index() -> dict[str, Any]:
    index: dict[str, Any] = json.loads(FILE.read_text())
    return index


def _command(name: str, index: dict[str, Any]) -> TyperCommand | TyperGroup:
    words = index[name]
    params = [
        *(
            TyperOption(
                param_decls=opts, help=text, is_flag=not valued, multiple=multiple, hidden=hidden
            )
            for opts, text, valued, multiple, hidden in words["options"]
        ),
        *(
            TyperArgument(param_decls=[f"argument{place}"], nargs=count)
            for place, count in enumerate(words["arguments"])
        ),
    ]
    own = name.rpartition(" ")[2]
    if not words["commands"]:
        return TyperCommand(own, params=params, help=words["help"], hidden=name in FORMER)
    children: dict[str, Any] = {
        word: _command(f"{name} {word}", index) for word in words["commands"]
    }
    return _Group(
        name=own,
        hidden=name in FORMER,
        params=params,
        help=words["help"],
        commands=children,
        no_args_is_help=True,
        context_settings=SETTINGS,
    )
