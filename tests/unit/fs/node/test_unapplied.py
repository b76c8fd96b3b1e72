"""Every key of cfs.toml is either used by a role or reported."""

import pytest

from cfs.fs.node.configuration import Configuration, NodeSection, StorageSection, load
from cfs.fs.node.unapplied import edited_domain, keys_of_later_levels, keys_of_other_roles

TEXT = """
[node]
host = "a"
[storage]
scrub_days = 3
[meta]
scrub_days = 3
[client]
flush_s = 2
disk_cache_dir = "cache"
[log]
keep = 2
"""


@pytest.mark.parametrize(
    ("role", "keys"),
    [
        ("storage", "meta.scrub_days client.disk_cache_dir client.flush_s"),
        ("meta", "storage.scrub_days client.disk_cache_dir"),
        ("client", "node.host storage.scrub_days meta.scrub_days"),
    ],
)
def test_the_keys_of_other_roles_are_named(tmp_path, role, keys):
    (tmp_path / "cfs.toml").write_text(TEXT)
    found = keys_of_other_roles(load(tmp_path / "cfs.toml"), role)
    assert [text.split()[1].rstrip(",") for text in found] == keys.split()
    assert not keys_of_other_roles(Configuration(), role)


@pytest.mark.parametrize(("domain", "count"), [("", 0), ("old", 0), ("new", 0), ("edited", 1)])
def test_a_domain_is_reported_only_if_it_was_edited(domain, count):
    configuration = Configuration(node=NodeSection(domain=domain))
    assert len(edited_domain(configuration, joined="old", current="new")) == count


@pytest.mark.parametrize(("index_dir", "level", "count"), [("", 8, 0), ("/s", 8, 1), ("/s", 9, 0)])
def test_an_index_directory_is_reported_until_the_level_supports_it(index_dir, level, count):
    configuration = Configuration(storage=StorageSection(index_dir=index_dir))
    assert len(keys_of_later_levels(configuration, level)) == count
