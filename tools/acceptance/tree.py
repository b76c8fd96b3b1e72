"""Identifies the tested code: all committed files, except for the records of results.

A reworded commit or the commit of a record thus keeps all results. The manual counts, because tests
run its commands and the packages ship it.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

from tools.shell import BuildError, git

RECORD = Path("tests/acceptance-record.jsonl")
ROTATION_RECORD = Path("tests/rotation-record.jsonl")
_DIGITS = 16


def committed_id(top: Path) -> str:
    """Return the id of the checked-out commit's tree. Raises BuildError outside a checkout."""
    entries = git("ls-tree", "-rz", "HEAD", repository=top).split("\0")
    kept = [entry for entry in entries if _is_tested(entry.partition("\t")[2])]
    return hashlib.sha256("\0".join(kept).encode()).hexdigest()[:_DIGITS]


def clean_id(top: Path) -> str:
    """Return the id of the working tree. Raises BuildError if it differs from its commit."""
    listings = (
        ("diff", "--name-only", "--no-renames", "-z", "HEAD"),
        ("ls-files", "--others", "--exclude-standard", "-z"),
    )
    for listing in listings:
        for path in filter(_is_tested, git(*listing, repository=top).split("\0")):
            raise BuildError(f"{path} has changes, and results belong to a commit; commit them")
    return committed_id(top)


def is_unchanged(top: Path, tree_id: str) -> bool:
    """Return whether the working tree still has this id."""
    try:
        return clean_id(top) == tree_id
    except BuildError:
        return False


def _is_tested(path: str) -> bool:
    return bool(path) and Path(path) not in (RECORD, ROTATION_RECORD)
