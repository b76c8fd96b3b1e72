"""Patterns mean what their regular expressions mean, without the time that those take."""

import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cfs.fs.gateway.s3.protocol.wildcards import fits
from tests.unit.damage import quickly, seeded


@settings(seeded, max_examples=200)
@given(st.text("ab*?.", max_size=6), st.text("ab?\n", max_size=6), st.sampled_from([".", r"\?"]))
def test_as_a_regular_expression(pattern: str, text: str, mark: str) -> None:
    expression = re.escape(pattern).replace(r"\*", ".*").replace(r"\?", mark)
    marks = mark == "."
    for one in (text, pattern.replace("*", text), pattern.replace("*", "")[1:]):
        assert fits(pattern, one, marks=marks) == bool(re.fullmatch(expression, one, re.DOTALL))


@pytest.mark.parametrize("pattern", ["*a" * 1000 + "*b*", "*?a" * 1000 + "*b*", f"*{'a' * 9000}b*"])
def test_stars_take_no_time(pattern: str) -> None:
    with quickly():
        assert not fits(pattern, "a" * 32_000)
