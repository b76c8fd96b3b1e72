"""Parsing of sizes, rates, durations and addresses, and refusal of ambiguous input."""

import time
from datetime import UTC, datetime

import pytest

from cfs.core.api.cluster import Profile
from cfs.core.code import erasure
from cfs.fs.node import quantity
from cfs.fs.node.quantity import ConfigurationError

READ = {
    quantity.parse_size: {
        "500": 500,
        "500 bytes": 500,
        "10G": 10 << 30,
        "10 GB": 10 << 30,
        "10\u00a0GiB": 10 << 30,
        "1,5 TB": 3 << 39,
        "1.5t": 3 << 39,
        "1 000 000": 10**6,
        "1,000,000": 10**6,
        "1.000.000": 10**6,
        "1,500.5K": 1_536_512,
        "1.500,5K": 1_536_512,
    },
    quantity.parse_rate: {"none": 0, "0": 0, "50M": 50 << 20, "1.5GiB/s": 3 << 29},
    quantity.parse_count: {"100000": 100_000, "2M": 2 << 20, "1 000": 1000, "5k": 5120},
    quantity.parse_duration: {
        "90s": 90,
        "1h30m": 5400,
        "7d": 604_800,
        "2 weeks": 1_209_600,
        "1 day, 12 hours": 129_600,
        "1,5h": 5400,
        "0s": 0,
    },
    quantity.parse_fraction: {"0.8": 0.8, "80%": 0.8, "0,8": 0.8},
    quantity.parse_host: {"a.example": "a.example", "[::1]": "::1", " 192.0.2.1 ": "192.0.2.1"},
    quantity.parse_address: {
        "127.0.0.1:9310": ("127.0.0.1", 9310),
        ":9310": ("", 9310),
        "*:9310": ("", 9310),
        "[::1]:9310": ("::1", 9310),
        " a.example:80 ": ("a.example", 80),
    },
    quantity.parse_name: {"[id]": "[id]", " a b ": "a b"},
    quantity.parse_profile: {"4+2": Profile(4, 2), " 4 + 2": Profile(4, 2), "1+0": Profile(1, 0)},
}
REFUSED = {
    quantity.parse_size: ("", "G", "-5", "1,500G", "1.5", "10 Gbit", "1 5G", "1e3", "nan"),
    quantity.parse_rate: ("fast", "10 Mbit/s", "-1M"),
    quantity.parse_count: ("", "x", "1,000", "-1"),
    quantity.parse_duration: ("", "30", "1:30", "30M", "2 moons", "d"),
    quantity.parse_fraction: ("80", "-1", "x"),
    quantity.parse_host: ("", "http://a", "a:7001", "192.0.2", "a b"),
    quantity.parse_address: (
        "",
        "9310",
        "a",
        "a:",
        "::1",
        "::1:9310",
        "a:0",
        "a:99999",
        "http://a:1",
    ),
    quantity.parse_name: ("", " ", "a\nb", "x" * 256),
    quantity.parse_profile: ("2", "2+0", "0+1", "30+3"),
    quantity.check_port: (0, -1, 65536),
}


@pytest.mark.parametrize(
    ("read", "text", "value"),
    [(read, text, value) for read, forms in READ.items() for text, value in forms.items()],
)
def test_common_forms_are_parsed(read, text, value):
    assert read(text) == value


@pytest.mark.parametrize(
    ("read", "text"), [(read, text) for read, texts in REFUSED.items() for text in texts]
)
def test_ambiguous_or_invalid_input_is_refused(read, text):
    with pytest.raises(ConfigurationError) as refused:
        read(text)
    assert str(text) in str(refused.value)


@pytest.mark.parametrize("storages", range(1, 9))
def test_the_default_profile_fits_its_storage_nodes(storages):
    profile = quantity.profile_for(storages)
    assert profile.total <= storages
    assert quantity.parse_profile(f"{profile.data}+{profile.parity}") == profile
    assert len(erasure.encode(bytes(1000), profile)) == profile.total


def test_an_age_may_be_months_or_a_past_date():
    assert quantity.parse_age("6 months") == quantity.parse_age("0.5y") == quantity.parse_age("6mo")
    then = datetime.fromtimestamp(time.time() - 40 * 86_400, UTC).astimezone()
    assert 40 * 86_400 <= quantity.parse_age(then.date().isoformat()) < 42 * 86_400
    for text, fact in (("9999-01-01", "in the future"), ("2020-13-01", "not a date")):
        with pytest.raises(quantity.ConfigurationError, match=fact):
            quantity.parse_age(text)
