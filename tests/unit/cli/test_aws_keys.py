"""The environment chooses an S3 key as for the AWS CLI, unless a file has a default key."""

import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from cfs.cli.aws_keys import ENVIRONMENT, find_key
from cfs.cli.backup_store import open_store, read_account
from cfs.fs.node.configuration import ConfigurationError, S3Section

VARIABLES = {"AWS_ACCESS_KEY_ID": "variable", "AWS_SECRET_ACCESS_KEY": "hunter2"}


def profile(name, key_id):
    return f"[{name}]\naws_access_key_id = {key_id}\naws_secret_access_key = hunter2\n"


@pytest.fixture(autouse=True)
def aws(monkeypatch, tmp_path):
    """Return the directory `~/.aws` of an empty home and environment."""
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (directory := tmp_path / ".aws").mkdir()
    return directory


@pytest.fixture
def export(monkeypatch):
    def set_all(**variables):
        for name, value in variables.items():
            monkeypatch.setenv(name, str(value))

    return set_all


@pytest.fixture
def server():
    """Yield the URL of a loopback server without objects, and the headers of its requests."""
    seen = []

    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self):
            seen.append(self.headers)
            self.send_error(404)

        do_GET = do_PUT = do_HEAD  # noqa: N815 - the base class's names

    with HTTPServer(("127.0.0.1", 0), Handler) as http:
        threading.Thread(target=http.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{http.server_port}", seen
        http.shutdown()


def test_requests_are_signed_as_the_environment_says(export, server):
    url, seen = server
    export(**VARIABLES, AWS_SESSION_TOKEN="brief", AWS_REGION="eu-west-1")
    assert not open_store("s3://bucket/x", endpoint=url).has("object")
    assert "Credential=variable/" in seen[0]["Authorization"]
    assert "/eu-west-1/s3/" in seen[0]["Authorization"]
    assert seen[0]["X-Amz-Security-Token"] == "brief"


def test_without_a_key_no_service_is_asked_for_one(export, server):
    url, seen = server
    names = "EC2_METADATA_SERVICE_ENDPOINT", "METADATA_ENDPOINT", "CONTAINER_CREDENTIALS_FULL_URI"
    export(**{f"AWS_{name}": url for name in names})
    with pytest.raises(ConfigurationError, match="or set AWS_ACCESS_KEY_ID"):
        open_store("s3://bucket/x", endpoint=url)
    assert not seen


@pytest.mark.parametrize("variables", [VARIABLES, {"AWS_PROFILE": "other"}])
def test_a_default_key_and_its_region_stay_unless_the_environment_is_named(
    aws, export, capsys, variables
):
    (file := aws / "credentials").write_text(profile("default", "old") + profile("other", "new"))
    export(**variables, AWS_SESSION_TOKEN="brief", AWS_REGION="eu-west-1")
    for named in file, None:
        assert not capsys.readouterr().err
        account = read_account("", "", named, None)
        assert (account.key_id, account.token, account.region) == ("old", "", "us-east-1")
    assert "give --s3-credentials env" in capsys.readouterr().err
    assert find_key(ENVIRONMENT).key_id == variables.get("AWS_ACCESS_KEY_ID", "new")
    Path("env").write_text(profile("default", "named"))
    assert find_key(ENVIRONMENT).key_id == "named"


def test_a_profile_comes_from_the_files_of_the_aws_cli(aws, export):
    (aws / "config").write_text(
        profile("profile p", "configured") + "region = eu-west-1\nendpoint_url = http://127.0.0.1:9"
    )
    export(AWS_PROFILE="p")
    account = read_account("", "", None, None)
    assert (account.key_id, account.region) == ("configured", "eu-west-1")
    assert account.endpoint == "http://127.0.0.1:9"
    assert read_account("", "", None, S3Section(region="set")).region == "set"
    (aws / "shared").write_text(profile("p", "shared"))
    export(AWS_SHARED_CREDENTIALS_FILE=aws / "shared")
    assert find_key(None).key_id == "shared"
    export(**VARIABLES)
    assert (find_key(None).key_id, find_key(aws / "shared").key_id) == ("variable", "shared")


@pytest.mark.parametrize(
    ("variables", "text", "named", "error"),
    [
        ({"AWS_ACCESS_KEY_ID": "a"}, "", None, "set AWS_SECRET_ACCESS_KEY too"),
        ({"AWS_PROFILE": "typo"}, profile("p", "a"), None, r"a section \[typo\]"),
        ({"AWS_PROFILE": "p"}, profile("p", "a") + "role_arn = r", None, "uses role_arn"),
        (VARIABLES, "hunter2", None, "not an INI file"),
        (VARIABLES, "", Path("missing"), "missing holds no credentials"),
    ],
)
def test_a_key_that_was_asked_for_is_never_replaced(aws, export, variables, text, named, error):
    (aws / "credentials").write_text(text)
    export(**variables)
    with pytest.raises(ConfigurationError, match=error) as caught:
        find_key(named)
    assert "hunter2" not in str(caught.value)
