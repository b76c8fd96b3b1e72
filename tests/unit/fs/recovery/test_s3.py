"""The S3 backup store ignores `AWS_` environment variables; tested on loopback."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from cfs.core.errors import Refused
from cfs.fs.bucket.client import S3Bucket
from cfs.fs.bucket.port import Account

SIGNED = "authorization"
CHANGES = {"authorization", "x-amz-date", "host"}


class Service:
    """A fake S3 server that records and accepts every HTTP PUT."""

    def __init__(self) -> None:
        self.requests: list[tuple[str, str, dict[str, str]]] = []
        recorded = self.requests

        class Handler(BaseHTTPRequestHandler):
            def do_PUT(self) -> None:
                self.rfile.read(int(self.headers.get("content-length", 0)))
                headers = {name.lower(): value for name, value in self.headers.items()}
                recorded.append((self.command, self.path, headers))
                self.send_response(200)
                self.send_header("ETag", '"x"')
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, *_words: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)
        self._thread.start()
        self.address = f"http://127.0.0.1:{self._server.server_port}"

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


@pytest.fixture
def services(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Service, Service]]:
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    named, other = Service(), Service()
    yield named, other
    named.close()
    other.close()


def put(service: Service) -> tuple[str, str, dict[str, str]]:
    """Store an object, and return the recorded request without its variable headers."""
    account = Account(endpoint=service.address, key_id="someone", secret="whispered")
    S3Bucket("bucket", "part", account).put("master.key", b"secret")
    method, path, headers = service.requests.pop()
    assert not service.requests
    assert "Credential=someone/" in headers[SIGNED]
    return method, path, {n: v for n, v in headers.items() if n not in CHANGES}


def test_aws_environment_variables_are_ignored(
    services: tuple[Service, Service], monkeypatch: pytest.MonkeyPatch
) -> None:
    named, other = services
    plain = put(named)
    variables = {
        "AWS_ENDPOINT_URL_S3": other.address,
        "AWS_ENDPOINT_URL": other.address,
        "AWS_ENDPOINT": other.address,
        "AWS_ALLOW_HTTP": "true",
        "AWS_SESSION_TOKEN": "stale",
        "AWS_ACCESS_KEY_ID": "another",
        "AWS_SECRET_ACCESS_KEY": "another",
        "AWS_SKIP_SIGNATURE": "true",
        "AWS_VIRTUAL_HOSTED_STYLE_REQUEST": "true",
        "AWS_REQUEST_PAYER": "true",
        "AWS_SERVER_SIDE_ENCRYPTION": "aws:kms",
        "AWS_DEFAULT_REGION": "eu-north-9",
        "AWS_BUCKET": "others",
    }
    for name, value in variables.items():
        with monkeypatch.context() as only:
            only.setenv(name, value)
            assert put(named) == plain, name
            assert os.environ[name] == value
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert put(named) == plain
    assert other.requests == []


def test_the_proxy_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    account = Account(endpoint="http://127.0.0.1:9", key_id="someone", secret="whispered")
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    assert S3Bucket("bucket", "", account).proxy == ""
    monkeypatch.setenv("http_proxy", "http://me:password@127.0.0.1:8")
    assert S3Bucket("bucket", "", account).proxy == "127.0.0.1:8"
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    assert S3Bucket("bucket", "", account).proxy == ""


@pytest.mark.parametrize(("key_id", "secret"), [("", "whispered"), ("someone", "")])
def test_empty_credentials_are_refused(key_id: str, secret: str) -> None:
    with pytest.raises(Refused, match="credentials are empty"):
        S3Bucket("bucket", "", Account(endpoint="http://127.0.0.1:9", key_id=key_id, secret=secret))
