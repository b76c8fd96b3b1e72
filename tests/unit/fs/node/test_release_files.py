"""A file of a release is accepted only with the name and content that the key signed."""

import pytest

from cfs.core.errors import Refused
from cfs.fs.node import release
from tests.unit.signing import new_key, public_pem, sign, sign_directory

KEY = new_key()
NAME = release.package_name("1.2.3")


@pytest.fixture
def signed(tmp_path):
    (tmp_path / NAME).write_bytes(b"package")
    sign_directory(tmp_path, KEY)
    assert release.verify(tmp_path, NAME, public_pem(KEY)) == tmp_path / NAME
    return tmp_path


@pytest.mark.parametrize("name", [NAME, release.CHECKSUMS, release.SIGNATURE])
def test_a_changed_or_missing_file_is_refused(signed, name):
    good = (signed / name).read_bytes()
    for at in range(len(good)):
        (signed / name).write_bytes(good[:at] + bytes([good[at] ^ 0x20]) + good[at + 1 :])
        with pytest.raises(Refused):
            release.verify(signed, NAME, public_pem(KEY))
    (signed / name).unlink()
    with pytest.raises(Refused, match="No such file"):
        release.verify(signed, NAME, public_pem(KEY))


def test_another_key_is_refused(signed):
    for key in (public_pem(new_key()), b"", b"not a key"):
        with pytest.raises(Refused, match="release key"):
            release.verify(signed, NAME, key)


def test_a_renamed_package_does_not_pass_for_another_version(signed):
    newer = (signed / NAME).rename(signed / release.package_name("2.0.0"))
    with pytest.raises(Refused, match="not listed"):
        release.verify(signed, newer.name, public_pem(KEY))


@pytest.mark.parametrize("names", [["../a"], ["/a"], ["a", "a"]])
def test_paths_and_repeated_names_are_refused(names):
    checksums = "".join(f"{'0' * 64}  {name}\n" for name in names).encode()
    with pytest.raises(Refused, match="invalid"):
        release.signed_checksums(checksums, sign(checksums, KEY), public_pem(KEY))


@pytest.mark.parametrize("version", ["", "1.2", "v1.2.3", "1.2.3\n", "01.2.3", "../1.2.3"])
def test_a_version_is_three_numbers(version):
    with pytest.raises(Refused, match="three numbers"):
        release.package_name(version)
