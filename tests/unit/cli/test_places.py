"""Where a bucket is: what was typed counts, then the configuration, then what others use too."""

import pytest

from cfs.cli.places import open_place
from cfs.fs.backup import s3
from cfs.fs.node.configuration import ConfigurationError, S3Section

AROUND = "http://127.0.0.1:9"


@pytest.fixture
def account(monkeypatch, tmp_path):
    """Open a place; give the account that it is opened with."""
    file = tmp_path / "credentials"
    file.write_text("[default]\naws_access_key_id = a\naws_secret_access_key = b\n")
    monkeypatch.setattr(s3, "Bucket", lambda _bucket, _prefix, account: account)

    def opened(**more):
        return open_place("s3://bucket/x", credentials=file, **more)

    return opened


def test_an_endpoint_of_the_environment_counts_where_none_was_named(monkeypatch, capsys, account):
    monkeypatch.setenv("AWS_ENDPOINT_URL", AROUND)
    assert account(endpoint="http://typed").endpoint == "http://typed"
    assert account(section=S3Section(endpoint="http://file")).endpoint == "http://file"
    assert capsys.readouterr().err == ""
    assert account().endpoint == AROUND
    assert capsys.readouterr().err == f"the S3 service is {AROUND}, as AWS_ENDPOINT_URL says\n"


def test_without_any_it_is_that_of_aws(monkeypatch, account):
    monkeypatch.delenv("AWS_ENDPOINT_URL", raising=False)
    monkeypatch.delenv("AWS_ENDPOINT_URL_S3", raising=False)
    assert account().endpoint == ""


@pytest.mark.parametrize("place", ["https://minio.example/cfs", "S3://backups", "nas:/export/cfs"])
def test_an_address_is_no_directory(monkeypatch, tmp_path, place):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigurationError, match="neither a directory nor s3://BUCKET"):
        open_place(place)
    assert not list(tmp_path.iterdir())
