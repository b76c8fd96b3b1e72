"""Tests that disk cache options from flags, fstab and cfs.toml are applied or refused."""

import pytest

from cfs.cli import mount_options
from cfs.fs.node.cache_settings import CacheSettings
from cfs.fs.node.configuration import ClientSection, ConfigurationError


def test_fstab_options_reach_the_daemon():
    view = mount_options.parse('cache_dir="/a,b",cache-size=1G').view
    assert view.words() == ["--cache-dir", "/a,b", "--cache-size", str(1 << 30)]


def test_each_option_overrides_its_configuration_key(tmp_path):
    section = ClientSection(disk_cache_dir="cache", disk_cache_bytes=2 << 30)
    parse = CacheSettings.parse
    assert parse("", "1G").resolve(tmp_path, section) == parse(f"{tmp_path}/cache", "1G")
    assert parse("/other", "").resolve(tmp_path, section) == parse("/other", "2G")
    assert parse("", "").resolve(tmp_path, ClientSection()) is None


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("cache_size=1G", "no directory"),
        ("cache_dir=", "needs a value"),
        ("cache_dir=/c,cache_size=0", "too small"),
        ("cache_dir=/c,cache_size=lots", "lots"),
        ("cache_dir=/point/cache", "is on CFS"),
    ],
)
def test_unusable_options_are_refused(tmp_path, options, error):
    with pytest.raises(ConfigurationError, match=error):
        mount_options.parse(options).view.cache.resolve(tmp_path, ClientSection(), "/point")
