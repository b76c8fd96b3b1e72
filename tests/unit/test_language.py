"""Source, tests and documentation use the standard terms of storage engineering."""

import re
from pathlib import Path

import pytest

TOP = Path(__file__).parents[2]
STANDARD_TERMS = {
    "access[ _]lists?": "ACL",
    "ailment": "health error",
    "anew": "again, rebuild",
    "by[ _]itself": "automatically",
    "curtain": "read barrier",
    "for[ _]good": "permanently",
    "in[ _]force": "current, in effect",
    "let[ _]in": "admit",
    "mend(?:s|ed|ing)?": "repair",
    "patience": "timeout",
    "presigned address": "presigned URL",
    "processor time": "CPU time",
    "said": "message, output",
    "shut[ _]out": "revoke, evict",
    "site that (?:writes|follows)": "primary, secondary",
    "somebody|whoever": "the name of the actor",
    "under[ _]way": "in flight, in progress",
    "uploads? in parts": "multipart upload",
    '"""(?:give|tell|say|have|what|who)(?= )': "Return ..., or a noun",
}
DIALECT = re.compile("(?<![a-z])(?:{})(?![a-z])".format("|".join(f"({p})" for p in STANDARD_TERMS)))
FROZEN_NAMES = re.compile(
    r"""\bMend\b|\bmended_ms\b|\bpatience_s\b|\bshut_out\b|\bsaid\(|scrub_begins_anew"""
    r"""|["'`](?:mend|mended|said|in force)["'`]"""
)
"""Names exempt from the terminology check, as stored formats or public interfaces fix them.

They occur in stored formats, JSON output, log events and the Python API.
"""
FROZEN_MESSAGES = {
    "cfs/core/meta/access.py",
    "cfs/core/meta/acl.py",
    "cfs/core/root/events.py",
    "cfs/core/root/event_texts.py",
    "tests/unit/core/root/test_event_texts.py",
}
"""Modules whose messages are replicated state: every release must produce the same bytes."""


def dialect_in(text):
    words = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", FROZEN_NAMES.sub("", text)).lower()
    replacements = list(STANDARD_TERMS.values())
    return [f"{m[0]!r}: write {replacements[m.lastindex - 1]}" for m in DIALECT.finditer(words)]


@pytest.mark.parametrize(
    "pattern", ["cfs/**/*.py", "tests/**/*.py", "docs/**/*.md", "man/*", "*.md"]
)
def test_text_and_names_use_standard_terms(pattern):
    paths = set(TOP.glob(pattern)) - {
        Path(__file__),
        TOP / "CHANGELOG.md",
    }  # generated from commits
    assert paths
    findings = []
    for path in sorted(paths):
        name, text = str(path.relative_to(TOP)), path.read_text()
        if name in FROZEN_MESSAGES:
            text = re.sub(r'(?<!")"[^"\n]+"', "", text)
        findings += [f"{name}: {finding}" for finding in dialect_in(text)]
    assert not findings, "\n".join(findings)


def test_dialect_is_found_in_prose_and_in_names():
    for text in ("It is made anew.", "class ReadCurtain:", "PATIENCE_S = 1", '"""Give the size.'):
        assert dialect_in(text), text
    assert not dialect_in("We recommend files.close(patience_s=1).")
