"""Execute all conformance test cases in a directory and print the unexpected outcomes.

Run as a program: python -m tests.system.posix.runner DIRECTORY [STEP]. Prints JSON: how many rows
it ran, and a list of [row, outcome] where the outcome is not the expected one. With STEP, it runs
only one row in so many, and those with set-id bits, which kernels treat differently.
"""

# ruff: noqa: PTH101, PTH102

import json
import os
import re
import sys

from tests.system.posix import contents, metadata, names, paths, permissions
from tests.system.posix.open_files import OpenFiles, outcome

USERS = {"root": (0, ()), "ann": (20001, ()), "bob": (20002, ()), "cat": (20003, (20001,))}
"""The uid, gid and supplementary groups of each test user; `cat` is in the group of `ann`."""
TABLES = (paths, names, permissions, contents, metadata)


def table(step=1):
    """Return the test cases of all conformance tables, or a sample."""
    rows = enumerate(row for module in TABLES for row in module.ROWS)
    return [row for n, row in rows if not n % step or re.search(r" 0[246]\d{3}\b", str(row))]


def run_row(base, row, number):
    """Execute one POSIX conformance case in its own directory and return the outcome."""
    words = OpenFiles()
    here = f"row{number}"
    os.chdir(base)
    os.umask(0o022)
    os.mkdir(here)
    os.chmod(here, 0o777)
    os.chdir(here)
    try:
        if row.setup:
            failed = outcome(words, row.setup)
            if failed.startswith("E"):
                return f"setup: {failed}"
        uid, groups = USERS[row.user]
        os.setgroups(groups)
        os.setegid(uid)
        os.seteuid(uid)
        try:
            return outcome(words, row.calls)
        finally:
            os.seteuid(0)
            os.setegid(0)
            os.setgroups(())
    finally:
        words.close_all()


def main():
    base = sys.argv[1]
    wrong = []
    rows = table(*map(int, sys.argv[2:]))
    for number, row in enumerate(rows):
        actual = run_row(base, row, number)
        if actual != row.expected and not (row.expected == "ok" and not actual.startswith("E")):
            wrong.append([str(row), actual])
    print(json.dumps({"rows": len(rows), "wrong": wrong}))


if __name__ == "__main__":
    main()
