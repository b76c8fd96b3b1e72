"""An OIDC provider on loopback whose keys, answers and failures a test controls."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from cfs.core.api import admin
from cfs.core.api.oidc import Provider
from cfs.fs.oidc import code_flow
from cfs.net.system import SystemEntropy

CLIENT, SECRET = "cfs", "the client's secret: +%"
PAGE = "https://console.example/"
DISCOVERY = "/.well-known/openid-configuration"


class SigningKey:
    def __init__(self, name, private=None, algorithm="ES256"):
        self.name, self.algorithm = name, algorithm
        self.private = private or ec.generate_private_key(ec.SECP256R1())
        public = self.private.public_key()
        self.jwk = jwt.get_algorithm_by_name(algorithm).to_jwk(public, as_dict=True) | {"kid": name}

    def sign(self, claims, **header):
        return jwt.encode(claims, self.private, self.algorithm, {"kid": self.name} | header)


class FakeProvider(ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"http{'s' * bool(tls)}://127.0.0.1:{self.server_port}"
        self.keys = [SigningKey("first")]
        self.requests = []
        self.metadata = {}
        """Changes to the discovery document."""
        self.fault = None
        """The status and body of every response."""
        self.answers = threading.Event()
        self.answers.set()
        self.codes = {}

    def provider(self, **fields):
        return Provider(**{"name": "corp", "issuer": self.url, "client_id": CLIENT} | fields)

    def claims(self, **more):
        now_s = int(time.time())
        claims = {"iss": self.url, "aud": CLIENT, "sub": "7", "iat": now_s, "exp": now_s + 3600}
        return {name: value for name, value in (claims | more).items() if value is not None}

    def token(self, **more):
        return self.keys[-1].sign(self.claims(**more))

    def key_set(self):
        return {"keys": [key.jwk for key in self.keys]}

    def sign_in(self, url, **claims):
        """Act as a person at the sign-in page, and return the code."""
        query = dict(parse_qsl(urlsplit(url).query))
        assert (query["response_type"], query["code_challenge_method"]) == ("code", "S256")
        code = f"code-{len(self.requests)}-{len(self.codes)}"
        self.codes[code] = query, self.token(**{"nonce": query["nonce"]} | claims)
        return code

    def answer(self, path, form, headers):
        self.requests.append(path)
        self.answers.wait(60)
        if self.fault:
            return self.fault
        if path == DISCOVERY:
            names = ("jwks_uri", "authorization_endpoint", "token_endpoint", "end_session_endpoint")
            endpoints = {name: f"{self.url}/{name}" for name in names}
            return 200, {"issuer": self.url, **endpoints, **self.metadata}
        if path == "/jwks_uri":  # Kubernetes serves no other type
            return (200, self.key_set()) if "/jwk-set+json" in headers["accept"] else (406, {})
        return self._redeem(form, headers["authorization"] or "")

    def _redeem(self, form, authorization):
        if bool(authorization) == ("client_id" in form):  # Okta refuses both together
            return 401, {"error": "invalid_request"}
        login = base64.b64decode(authorization.removeprefix("Basic ")).decode()
        secret = form.get("client_secret") or unquote(login.partition(":")[2])
        if secret != SECRET:
            return 401, {"error": "invalid_client", "error_description": f"not {secret}"}
        query, token = self.codes.pop(form["code"], ({}, ""))
        digest = hashlib.sha256(form["code_verifier"].encode()).digest()
        sent = base64.urlsafe_b64encode(digest).decode().rstrip("="), form["redirect_uri"]
        if sent != (query.get("code_challenge"), query.get("redirect_uri")):
            return 400, {"error": "invalid_grant"}
        return 200, {"id_token": token}

    def handle_error(self, *_):
        """Stay quiet about clients that have given up."""


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        form = dict(parse_qsl(self.rfile.read(int(self.headers["content-length"] or 0)).decode()))
        status, reply = self.server.answer(self.path, form, self.headers)
        self.send_response(status)
        self.send_header("location", f"{self.server.url}/elsewhere")
        self.end_headers()
        self.wfile.write(json.dumps(reply).encode())

    do_POST = do_GET  # noqa: N815

    def log_message(self, *_):
        pass


@contextmanager
def fake_provider(tls=None) -> Iterator[FakeProvider]:
    with FakeProvider(tls) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield server
        finally:
            server.answers.set()
            server.shutdown()


async def sign_in(provider, issuer, changes=(), **claims):
    flow = await code_flow.start(issuer, PAGE, SystemEntropy())
    assert flow.verifier not in flow.url
    answer = {"provider": "corp", "redirect_uri": PAGE, "verifier": flow.verifier}
    answer |= {"state": flow.state, "code": provider.sign_in(flow.url, **claims), **dict(changes)}
    return await code_flow.redeem(issuer, admin.OidcRedeem(**answer), int(1000 * time.time()))


def forgeries(provider, **more):
    """Return tokens that claim what a genuine one does, and that no verifier may accept."""
    claims, key = provider.claims(**more), provider.keys[-1]
    head, _, signature = key.sign(claims | {"sub": "another"}).split(".")
    body = key.sign(claims).split(".")[1]
    stranger = SigningKey(key.name)
    return {
        "changed claims": f"{head}.{body}.{signature}",
        "no signature": f"{head}.{body}.",
        "another key": stranger.sign(claims),
        "its own key in the header": stranger.sign(claims, jwk=stranger.jwk),
        "alg none": jwt.encode(claims, None, "none", {"kid": key.name}),
        "HS256 with the public key": with_hmac(body, key.name, key.private.public_key()),
        "another issuer": key.sign(claims | {"iss": f"{provider.url}/other"}),
        "another audience": key.sign(claims | {"aud": ["another cluster", "account"]}),
        "not yet valid": key.sign(claims | {"nbf": claims["exp"]}),
        "no expiry": provider.token(**more, exp=None),
        "no subject": provider.token(**more | {"sub": None}),
        "not a token": "not.a.token",
    }


def with_hmac(body, key_id, public_key):
    """Sign as if a public key were a shared secret, which PyJWT refuses to do."""
    pem = public_key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    head = jwt.utils.base64url_encode(json.dumps({"alg": "HS256", "kid": key_id}).encode()).decode()
    mac = hmac.digest(pem, f"{head}.{body}".encode(), "sha256")
    return f"{head}.{body}.{jwt.utils.base64url_encode(mac).decode()}"
