"""Tests that wildcard patterns match like regular expressions, without backtracking."""

import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cfs.fs.gateway.s3.protocol.wildcards import matches
from tests.unit.damage import quickly, seeded


@settings(seeded, max_examples=200)
@given(st.text("ab*?.", max_size=6), st.text("ab?\n", max_size=6), st.sampled_from([".", r"\?"]))
def test_matching_agrees_with_a_regular_expression(pattern: str, text: str, mark: str) -> None:
    expression = re.escape(pattern).replace(r"\*", ".*").replace(r"\?", mark)
    marks = mark == "."
    for candidate in (text, pattern.replace("*", text), pattern.replace("*", "")[1:]):
        assert matches(pattern, candidate, marks=marks) == bool(
            re.fullmatch(expression, candidate, re.DOTALL)
        )


@pytest.mark.parametrize("pattern", ["*a" * 1000 + "*b*", "*?a" * 1000 + "*b*", f"*{'a' * 9000}b*"])
def test_many_stars_match_quickly(pattern: str) -> None:
    with quickly():
        assert not matches(pattern, "a" * 32_000)
