import pytest

from cfs.cli.commands.snapshot import parse_keep
from cfs.fs.node.quantity import ConfigurationError


@pytest.mark.parametrize("text", ["hourly=24,daily=7", " hourly = 24, daily = 7 "])
def test_a_retention_policy_is_parsed_with_or_without_spaces(text):
    assert parse_keep(text) == {"hourly": 24, "daily": 7}


@pytest.mark.parametrize("text", ["hourli=24", "hourly", "hourly=", "hourly=-1", "24"])
def test_an_invalid_retention_policy_is_refused(text):
    with pytest.raises(ConfigurationError, match=r"did you mean 'hourly'|write hourly=24,daily=7"):
        parse_keep(text)
