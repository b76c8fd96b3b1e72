import pytest

from cfs.fs.node.configuration import (
    Configuration,
    ConfigurationError,
    NodeSection,
    StorageSection,
    dump,
    load,
)


def written(tmp_path, text):
    path = tmp_path / "cfs.toml"
    path.write_text(text)
    return path


def test_a_configuration_round_trips(tmp_path):
    original = Configuration(
        node=NodeSection(name='a "b"', role="storage", host="::1", port=7001),
        storage=StorageSection(disks=("/srv/1", "/srv/2"), reserve_bytes=5),
    )
    assert load(written(tmp_path, dump(original))) == original


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[nod]\n", "did you mean 'node'"),
        ("[node]\nprot = 1\n", "did you mean 'port'"),
        ("[node]\nzzz = 1\n", "known: domain, host"),
        ("[node]\nport = 'x'\n", "node.port must be a whole number"),
        ("[node]\nport = true\n", "node.port must be a whole number"),
        ("[storage]\ndisks = 'x'\n", "must be a list of strings"),
        ("node = 3\n", "must be a section"),
        ("[node\n", "line 1, is not TOML: [node:"),
        ("[node]\n\nhost = a.example", "line 3, is not TOML: host = a.example:"),
        ("# x\n[client]\ncache_bytes = -5\n", "line 3: client.cache_bytes cannot be -5; write 0"),
        (
            "[client]\ncache_bytes = 'much'\n",
            "line 2: client.cache_bytes must be a whole number: 'much'",
        ),
        ("[metrics]\nlisten = '9310'\n", "line 2: '9310' is not a listen address"),
        ("[client]\nflush_s = nan\n", "flush_s cannot be nan"),
        ("[node]\nport = 99999\n", "node.port cannot be 99999; write 0 to 65535"),
        ("[log]\nlevel = 'inof'\n", "line 2: log.level cannot be 'inof'; did you mean 'info'"),
    ],
)
def test_errors_name_the_file_and_the_invalid_key(tmp_path, text, expected):
    with pytest.raises(ConfigurationError) as error:
        load(written(tmp_path, text))
    assert expected in str(error.value)
    assert "cfs.toml" in str(error.value)


def test_a_missing_file_says_what_to_do(tmp_path):
    with pytest.raises(ConfigurationError, match="run 'cfs cluster init' or 'cfs node join'"):
        load(tmp_path / "cfs.toml")


COMMENTED = '# Büro\n[node]\nname = "a"  # größer\nhost = "a.example"\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "cp1252"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_any_common_encoding_and_line_ending_is_accepted(tmp_path, encoding, end):
    path = tmp_path / "cfs.toml"
    path.write_bytes(COMMENTED.replace("\n", end).encode(encoding))
    assert load(path).node == NodeSection(name="a", host="a.example")


def test_a_name_in_an_old_code_page_is_not_guessed(tmp_path):
    path = tmp_path / "cfs.toml"
    path.write_bytes('# Büro\n[node]\nname = "Büro"\n'.encode("cp1252"))
    with pytest.raises(ConfigurationError, match=r"line 3: .*; save the file as UTF-8"):
        load(path)


def test_numbers_may_be_strings_with_units(tmp_path):
    text = (
        "[client]\ncache_bytes = '1,5 GB'\n[storage]\nscrub_days = '2w'\nscrub_bytes_per_s = '5M/s'"
    )
    read = load(written(tmp_path, text))
    assert read.client.cache_bytes == 3 << 29
    assert (read.storage.scrub_days, read.storage.scrub_bytes_per_s) == (14, 5 << 20)


def test_special_characters_round_trip(tmp_path):
    original = Configuration(node=NodeSection(name='a\\"b\n\t\x7f[ü]'))
    assert load(written(tmp_path, dump(original))) == original


def test_the_directory_of_a_machine_leads_to_those_of_its_members(tmp_path):
    with pytest.raises(ConfigurationError, match="cfs cluster init"):
        load(tmp_path / "cfs.toml")
    (tmp_path / "storage").mkdir()
    written(tmp_path / "storage", "")
    with pytest.raises(ConfigurationError, match=f"one member: {tmp_path}/storage$"):
        load(tmp_path / "cfs.toml")
