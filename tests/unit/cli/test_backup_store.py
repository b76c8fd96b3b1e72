"""The S3 endpoint comes from the option, then the configuration, then the environment."""

import pytest

from cfs.cli.backup_store import open_store
from cfs.fs.bucket import client
from cfs.fs.node.configuration import ConfigurationError, S3Section

ENV_ENDPOINT = "http://127.0.0.1:9"


@pytest.fixture
def account(monkeypatch, tmp_path):
    """Return a function that opens an S3 destination and returns the account it used."""
    file = tmp_path / "credentials"
    file.write_text("[default]\naws_access_key_id = a\naws_secret_access_key = b\n")
    monkeypatch.setattr(client, "S3Bucket", lambda _bucket, _prefix, account: account)

    def opened(**more):
        return open_store("s3://bucket/x", credentials=file, **more)

    return opened


def test_the_environment_supplies_the_endpoint_only_as_a_fallback(monkeypatch, capsys, account):
    monkeypatch.setenv("AWS_ENDPOINT_URL", ENV_ENDPOINT)
    assert account(endpoint="http://typed").endpoint == "http://typed"
    assert account(section=S3Section(endpoint="http://file")).endpoint == "http://file"
    assert capsys.readouterr().err == ""
    assert account().endpoint == ENV_ENDPOINT
    assert capsys.readouterr().err == f"the S3 service is {ENV_ENDPOINT}, set by AWS_ENDPOINT_URL\n"


def test_the_default_endpoint_is_aws(monkeypatch, account):
    monkeypatch.delenv("AWS_ENDPOINT_URL", raising=False)
    monkeypatch.delenv("AWS_ENDPOINT_URL_S3", raising=False)
    assert account().endpoint == ""


@pytest.mark.parametrize("place", ["https://minio.example/cfs", "S3://backups", "nas:/export/cfs"])
def test_a_url_is_not_treated_as_a_directory(monkeypatch, tmp_path, place):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigurationError, match="neither a directory nor s3://BUCKET"):
        open_store(place)
    assert not list(tmp_path.iterdir())
