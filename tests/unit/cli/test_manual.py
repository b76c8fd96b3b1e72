import functools
import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from cfs.cli import completion, reference
from cfs.cli.examples import LINES, examples_of
from cfs.cli.main import tree
from cfs.cli.manual import _walk, pages
from cfs.cli.sections import SECTIONS
from cfs.cli.spellings import FOREIGN, FORMER
from tests.system.cluster import run

TOP = Path(__file__).parents[3]


@functools.cache
def top_command() -> Any:
    """Build all commands once: it takes a quarter of a second."""
    return typer.main.get_command(tree())


def test_the_man_pages_are_up_to_date():
    generated = pages()
    committed = {p.name: p.read_text() for p in (TOP / "man").glob("*.1")}
    assert committed == generated, "run 'make man'"


def test_the_configuration_reference_is_up_to_date():
    assert (TOP / "docs/configuration.md").read_text() == reference.page(), "run 'make man'"


def test_the_completion_data_is_up_to_date():
    generated = completion.text_of(top_command())
    assert completion.FILE.read_text() == generated, "run 'make man'"


def commands(command, *words):
    """Return every command in the tree as a tuple of words."""
    below = getattr(command, "commands", None)
    if not below:
        return {words}
    return {path for name, child in below.items() for path in commands(child, *words, name)}


def test_messages_name_commands_that_exist():
    existing = commands(top_command())
    groups = {words[:count] for words in existing for count in range(1, len(words))}
    wrong, heads = [], f"(?:{'|'.join(group.name for group in tree().registered_groups)})"
    for path in sorted((TOP / "cfs").rglob("*.py")):
        for mention in re.findall(
            rf"(?:(?:\brun|\bwith|\bor|\band|`) ?cfs |\bcfs (?={heads} [a-z]))((?:[a-z0-9-]+ ?)+)",
            path.read_text(),
        ):
            words = tuple(mention.split())
            begun = {words[:count] for count in range(1, len(words) + 1)}
            if words not in groups and not begun & existing:
                wrong.append(f"{path.relative_to(TOP)}: cfs {mention}")
    assert wrong == []


def accept(line, *, whole=True):
    """Check that a documented `cfs` command line parses, and return the command's name.

    `whole` requires all arguments.
    """
    command, words, name = top_command(), shlex.split(line)[1:], ["cfs"]
    while hasattr(command, "commands"):
        if not (words or whole):
            return " ".join(name)
        name.append(words.pop(0))
        command = command.commands[name[-1]]
    context = command.context_class(command, info_name=name[-1])
    given, rest, _ = command.make_parser(context).parse_args(words)
    assert not rest, line
    missing = [p.name for p in command.params if p.required and not given.get(p.name)]
    assert not (whole and missing), line
    return " ".join(name)


def test_the_manual_uses_only_commands_and_options_that_exist():
    count = 0
    for page in [TOP / "README.md", *(TOP / "docs").rglob("*.md")]:
        text = page.read_text()
        lines = [
            part.strip()
            for line in re.findall(r"^ {4,}(?:[abc]+# |\$ )?(.*)$", text, re.MULTILINE)
            for part in re.split(r"&&|\|", line.partition("  #")[0])
        ]
        named = re.findall(r"`(cfs [a-z][^`]*)`", text)
        for call in [line for line in lines if re.match(r"\S*\bcfs ", line)]:
            accept(call)
            count += 1
        for call in named:
            accept(call, whole=False)
    assert count > 15


def test_every_command_has_a_valid_example():
    existing = {"cfs " + " ".join(words) for words in commands(top_command())}
    assert {accept(line) for line in LINES} == existing - FORMER.keys()


@pytest.mark.parametrize(
    "line", ["--help", "admin -h", "node -h", "class -h", "trash -h", "admin job --help"]
)
def test_the_fast_help_listing_matches_the_full_command_tree(line, capsys):
    words, shown = line.split(), []
    for command in (completion.listing(words), tree()):
        with pytest.raises(SystemExit):
            command(args=words, prog_name="cfs")
        shown.append(capsys.readouterr().out)
    assert shown[0] == shown[1]
    assert len(shown[0]) > 500


@pytest.mark.parametrize("group", SECTIONS)
def test_help_lists_every_command_in_its_section(group):
    output = CliRunner().invoke(tree(), ["--help"] if group == "cfs" else [group, "--help"]).stdout
    listed = re.findall(r"^(?:╭─ |│ )(\w[\w-]*)", output, re.MULTILINE)
    sections = SECTIONS[group].items()
    expected = [word for title, names in sections for word in (title.split()[0], *names)]
    assert listed == ["Options", *expected]


def test_each_command_is_shown_under_one_name():
    spellings = {}
    for words in commands(top_command()):
        command = functools.reduce(lambda group, word: group.commands[word], words, top_command())
        spellings.setdefault(command.callback.__wrapped__, {})[" ".join(("cfs", *words))] = command
    hidden = {"cfs admin node": "cfs node"}
    for same in spellings.values():
        (name,) = (spelling for spelling, command in same.items() if not command.hidden)
        hidden |= dict.fromkeys(same.keys() - {name}, name)
    assert hidden == FORMER


def test_no_message_or_page_uses_a_former_spelling():
    gap = r"""(?:[\s"'`*]|(?<=\s)f(?="))+"""  # a message may continue in the next string
    former = re.compile("|".join(rf"\b{gap.join(name.split())}\b" for name in FORMER))
    names = run("git", "ls-files", "*.md", "cfs", "deploy", "examples", "packaging", cwd=TOP).stdout
    exempt = {"cfs/cli/spellings.py", "cfs/cli/completion.json", "docs/changelog.md"}
    paths = [TOP / name for name in names.splitlines() if name not in exempt]
    texts = {path: path.read_text(errors="replace") for path in paths if path.is_file()}
    found = {name: former.findall(text) for name, text in (texts | pages()).items()}
    assert {name: matches for name, matches in found.items() if matches} == {}


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("scrub --deep", "'cfs admin scrub'"),
        ("-v scurb", "'cfs admin scrub'"),
        ("cluster upgrade status", "'cfs admin upgrade status'"),
        ("drain c", "'cfs node drain'"),
        ("list nodes", "'cfs node list' or 'cfs node usage'"),
        ("disk list", "'cfs node disks'"),
        ("admin disks", "'cfs node disks'"),
        ("node replace", "'cfs node replace-disk'"),
        ("smb share lst", "'cfs smb share list'"),
        ("snapshots", "'cfs snapshot'"),
        ("trash undelete /x", "'cfs undelete'"),
        ("volume delete x", "'cfs volume remove'"),
        ("snapshot rm x", "'cfs snapshot delete'"),
        ("s3 key add", "'cfs s3 key create'"),
        ("tier list", "'cfs tier status'"),
        ("cluster status", "'cfs status'"),
        ("admin node ls", "'cfs node usage'"),
        ("nfs list", "'cfs nfs export list'"),
        *((typed, repr(name)) for typed, name in FOREIGN.items()),
    ],
)
def test_a_wrong_guess_names_the_command_wherever_it_is(typed, meant):
    with pytest.raises(typer.TyperException) as caught:
        completion.listing(typed.split())(typed.split(), prog_name="cfs", standalone_mode=False)
    assert caught.value.exit_code == 2
    assert caught.value.format_message().partition(" Did you mean ")[2] == f"{meant}?"


def test_the_help_of_commands_describes_a_new_cluster():
    texts = {name: text for name, text in pages().items() if name.endswith(".1")}
    assert texts
    assert [name for name, text in texts.items() if re.search(r"\blevels? \d", text)] == []


def test_foreign_words_lead_to_commands_that_exist():
    names = {name for name, _ in _walk(top_command(), "cfs")} - FORMER.keys()
    groups = {name.rpartition(" ")[0] for name in names}
    assert set(FOREIGN.values()) - names - groups == {"cfs --help", "cfs --version"}


@pytest.mark.parametrize("line", ["status", "-v node list x", "node drain -h", "--version"])
def test_a_command_that_exists_is_left_to_the_full_tree(line):
    assert completion.listing(line.split()) is None


def test_man_pages_list_every_spelling_of_every_option():
    generated = pages()
    for name, command in _walk(top_command(), "cfs"):
        page = generated[f"{name.replace(' ', '-')}.1"].replace("\\-", "-")
        for option in command.params:
            if option.param_type_name == "option" and not option.hidden:
                for flag in (*option.opts, *option.secondary_opts):
                    assert f"\\fB{flag}\\fR" in page, f"{name} {flag}"


def test_help_ends_with_examples():
    done = CliRunner().invoke(tree("quota"), ["quota", "set", "-h"], terminal_width=200)
    assert done.exit_code == 0
    for line in examples_of("cfs quota set"):
        assert line in done.stdout


def test_every_query_command_has_a_json_option():
    shows = {
        "check",
        "diff",
        "events",
        "explain",
        "findings",
        "jobs",
        "list",
        "settings",
        "show",
        "status",
        "top",
    }
    without = [
        name
        for name, command in _walk(top_command(), "cfs")
        if name.split()[-1] in shows and not any("--json" in p.opts for p in command.params)
    ]
    assert without == []


def test_the_help_of_every_command_ends_with_an_example():
    commands = [typer.main.get_command(tree())]
    for command in commands:
        commands.extend(getattr(command, "commands", {}).values())
    leaves = [command for command in commands if not hasattr(command, "commands")]
    assert [command.name for command in leaves if "cfs " not in command.epilog] == []
