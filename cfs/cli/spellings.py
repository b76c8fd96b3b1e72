"""The former spellings of commands, and the suggestions for a command that does not exist.

A former spelling keeps working. Help, man pages, completion and messages show only the name.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from difflib import get_close_matches

FORMER = {
    "cfs admin node": "cfs node",
    "cfs admin node add": "cfs node add",
    "cfs admin node drain": "cfs node drain",
    "cfs admin node list": "cfs node usage",
    "cfs admin node out": "cfs node out",
    "cfs admin node remove": "cfs node remove",
    "cfs admin node set": "cfs node set",
    "cfs class disks": "cfs node disks",
    "cfs trash restore": "cfs undelete",
}
"""Each hidden spelling, and the name of its command or group."""
FOREIGN = {
    "admin job list": "cfs admin jobs",
    "admin status": "cfs status",
    "config": "cfs admin settings",
    "df": "cfs status",
    "disk add": "cfs node add-disk",
    "disk replace": "cfs node replace-disk",
    "du": "cfs admin top-dirs",
    "health": "cfs status",
    "help": "cfs --help",
    "logs": "cfs admin events",
    "site add": "cfs site invite",
    "snap": "cfs snapshot",
    "start": "cfs up",
    "stop": "cfs down",
    "trash purge": "cfs trash empty",
    "unmount": "cfs umount",
    "version": "cfs --version",
}
"""The words of other programs that resemble no command, or the wrong one, and what to suggest."""
_SYNONYMS = (
    ("add", "create", "new"),
    ("remove", "delete", "forget", "prune", "empty", "rm", "destroy"),
    ("list", "show", "status", "ls", "get"),
)
"""The verbs that many groups have, under one name or another."""
SUGGESTIONS_MAX = 5
_SIMILARITY_MIN = 0.7


def suggestions(group: Sequence[str], rest: Sequence[str], commands: Iterable[str]) -> list[str]:
    """Return the commands that a user may have meant, anywhere in the tree, the likeliest first.

    The command line began with the words of `group`, which has no command `rest[0]`.
    """
    for length in 1, 2:
        if name := FOREIGN.get(" ".join((*group, *rest[:length]))):
            return [name]
    paths = [name.split()[1:] for name in commands if " " in name]
    if group and (verbs := next((verbs for verbs in _SYNONYMS if rest[0] in verbs), ())):
        if own := [" ".join(("cfs", *group, verb)) for verb in verbs if [*group, verb] in paths]:
            return [FORMER.get(name, name) for name in own]
        # The same verb in an unrelated group would act on another kind of object.
        paths = [path for path in paths if len(path) == 1 or group[-1] in path]
    return _similar(group, rest, paths)


def _similar(group: Sequence[str], rest: Sequence[str], paths: list[list[str]]) -> list[str]:
    """Return the commands that have the most words in common with a command line."""
    known = {word for path in paths for word in path}
    wrong = _meanings(rest[0], known)
    typed = {*group, *wrong, *(word for word in known if _stem(word) in map(_stem, rest[1:]))}
    ranks: dict[str, tuple[int, int]] = {}
    for path in paths:
        if wrong.intersection(path) and path[-1] in typed:
            spelling, matches = " ".join(("cfs", *path)), len(typed.intersection(path))
            rank, name = (-matches, len(path) - matches), FORMER.get(spelling, spelling)
            ranks[name] = min(rank, ranks.get(name, rank))
    ordered = sorted(ranks, key=lambda name: (ranks[name], name))
    return [name for name in ordered if ranks[name][0] == ranks[ordered[0]][0]][:SUGGESTIONS_MAX]


def _meanings(typed: str, known: set[str]) -> set[str]:
    """Return the known words that equal a word, or else contain it, or else resemble it."""
    return (
        {word for word in known if _stem(word) == _stem(typed)}
        or {word for word in known if _stem(typed) in map(_stem, word.split("-"))}
        or set(get_close_matches(typed.lower(), known, cutoff=_SIMILARITY_MIN))
        or known.intersection(typed.split("-"))
    )


def _stem(word: str) -> str:
    return word.lower().removesuffix("s")
