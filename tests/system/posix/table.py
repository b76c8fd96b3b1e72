"""The syntax of a conformance test case: `user | setup | calls | outcome`.

Setup is done by root and must succeed. The calls are the user's; the outcome is that of the last:
the name of an errno, `ok`, or the text it gives. Calls are separated by `;`, words by blanks.

    ""       the empty path
    @255     a name of 255 bytes
    ~4095    `././…/`, so that with the name behind it the path has 4,095 bytes
"""

from typing import NamedTuple


class Row(NamedTuple):
    user: str
    setup: str
    calls: str
    expected: str

    def __str__(self):
        return " | ".join(self)


def rows(text):
    """Parse a table of POSIX conformance cases; a line that begins with # is a comment."""
    parsed = []
    for line in text.splitlines():
        if line.strip() and not line.lstrip().startswith("#"):
            fields = [field.strip() for field in line.split("|")]
            assert len(fields) == 4, line
            parsed.append(Row(*fields))
    return parsed


def expand(word):
    """Expand the abbreviations for empty paths, long names and long paths."""
    if word == '""':
        return ""
    if "@" in word and word.partition("@")[2][:3].isdigit():
        before, _, after = word.partition("@")
        return before + "n" * int(after[:3]) + after[3:]
    if word.startswith("~") and word[1:5].isdigit():
        length, name = int(word[1:5]), word[5:]
        padding = length - len(name)
        return "./" * (padding // 2 - 1) + "./" + "/" * (padding % 2) + name
    return word
