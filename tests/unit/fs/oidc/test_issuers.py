"""Tokens are verified with the provider's current keys, whatever the provider or a client does."""

import datetime as dt
import ipaddress
import json
import re
import ssl
import time
from pathlib import Path

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from trio.testing import MockClock

import cfs
from cfs.fs.oidc import code_flow, issuers, tokens, transport
from cfs.fs.oidc.errors import BadSignature, ExpiredIdentity, InvalidIdentity, ProviderFailure
from cfs.fs.oidc.issuers import Issuer
from cfs.net.system import SystemEntropy
from cfs.net.tasks import run_all
from tests.unit.fs.oidc.provider import (
    CLIENT,
    DISCOVERY,
    PAGE,
    SECRET,
    SigningKey,
    fake_provider,
    forgeries,
    sign_in,
)


@pytest.fixture
def provider():
    with fake_provider() as server:
        yield server


def run(story):
    """Run a story in which time passes only by `clock.jump`."""
    clock = MockClock()
    return trio.run(story, clock, clock=clock)


async def verify(issuer, token, ahead_s=0):
    return await issuer.verify(token, [CLIENT], int(1000 * (time.time() + ahead_s)))


def test_forged_and_foreign_tokens_are_refused(provider):
    async def story(_clock):
        issuer = Issuer(provider.provider())
        assert (await verify(issuer, provider.token(aud=["account", CLIENT])))["sub"] == "7"
        odd = [provider.token(exp=float("nan")), provider.token(aud={"a": 1}), "\udcff"]
        odd.append(provider.token(pad="x" * tokens.TOKEN_BYTES_MAX))
        for token in (*forgeries(provider).values(), *odd):
            with pytest.raises(InvalidIdentity):
                await verify(issuer, token)
        assert provider.requests == [DISCOVERY, "/jwks_uri"]

    run(story)


def test_the_clusters_time_decides_and_not_the_machines(provider):
    async def story(_clock):
        issuer, now_s = Issuer(provider.provider()), time.time()
        with pytest.raises(ExpiredIdentity, match="the cluster's time is"):
            await verify(issuer, provider.token(), ahead_s=3601)
        assert await verify(issuer, provider.token(iat=now_s - 7200, exp=now_s - 3600), -5000)
        assert await verify(issuer, provider.token(), ahead_s=-tokens.EARLY_S / 2)

    run(story)


def test_the_usual_algorithms_work_and_weak_or_secret_keys_do_not(provider):
    strong, weak = (rsa.generate_private_key(65537, bits) for bits in (2048, 1024))
    provider.keys += [
        SigningKey("r", strong, "RS256"),
        SigningKey("p", strong, "PS384"),
        SigningKey("e", ed25519.Ed25519PrivateKey.generate(), "EdDSA"),
        SigningKey("weak", weak, "RS256"),
    ]

    async def story(_clock):
        issuer = Issuer(provider.provider())
        for key in provider.keys[:-1]:
            assert await verify(issuer, key.sign(provider.claims()))
        with pytest.warns(match="1024"):
            token = provider.token()
        with pytest.raises(BadSignature):
            await verify(issuer, token)

    run(story)
    good = provider.keys[0].jwk
    junk = [{"kty": "oct", "k": "YWJj"}, good | {"use": "enc"}, good | {"d": "AA"}, {"kty": []}, 1]
    assert tokens.signing_keys({"keys": [*junk, good]}) == [good]
    assert len(tokens.signing_keys({"keys": [good] * 100})) == tokens.KEYS_MAX


def test_a_rotated_key_is_fetched_but_forged_tokens_cause_few_requests(provider):
    async def story(clock):
        issuer, old = Issuer(provider.provider()), provider.token()
        await run_all(lambda _: verify(issuer, old), range(10), at_once=10)
        provider.keys.append(SigningKey("second"))
        clock.jump(issuers.RETRY_S)
        assert await verify(issuer, provider.token())
        for number in range(20):
            with pytest.raises(BadSignature):
                await verify(issuer, SigningKey(str(number)).sign(provider.claims()))
        assert provider.requests.count("/jwks_uri") == 2
        del provider.keys[0]
        assert await verify(issuer, old)
        clock.jump(issuers.FRESH_S)
        with pytest.raises(BadSignature):
            await verify(issuer, old)

    run(story)


def test_known_keys_outlast_an_outage_for_a_day(provider):
    async def story(clock):
        issuer, token = Issuer(provider.provider()), provider.token()
        await verify(issuer, token)
        provider.fault = 503, {}
        clock.jump(issuers.STALE_S - 1)
        assert await verify(issuer, token)
        with pytest.raises(ProviderFailure, match="HTTP status 503"):
            await verify(issuer, SigningKey("new").sign(provider.claims()))
        clock.jump(1)
        with pytest.raises(ProviderFailure):
            await verify(issuer, token)
        provider.fault = None
        clock.jump(issuers.RETRY_S)
        assert await verify(issuer, token)

    run(story)


def test_a_provider_that_hangs_delays_one_request_and_takes_few_connections(provider):
    async def story(clock):
        issuer, token = Issuer(provider.provider()), provider.token()
        await verify(issuer, token)
        provider.answers.clear()
        clock.jump(issuers.FRESH_S)

        async def ask():
            with pytest.raises(ProviderFailure, match="no response within"):
                await issuer.transport.request(provider.url)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(verify, issuer, token)
            await trio.testing.wait_all_tasks_blocked()
            for _ in range(2 * transport.REQUESTS_AT_ONCE):
                nursery.start_soon(ask)
            assert await verify(issuer, token)
            await trio.testing.wait_all_tasks_blocked()
            assert issuer.transport._turns.borrowed_tokens == transport.REQUESTS_AT_ONCE
            clock.jump(transport.TIMEOUT_S)

    run(story)


@pytest.mark.parametrize(
    ("fault", "metadata", "words"),
    [
        ((302, {}), {}, "HTTP status 302"),
        ((401, {"error": "unauthorized"}), {}, "401, unauthorized"),
        ((200, []), {}, "not a JSON object"),
        ((200, "x" * transport.REPLY_BYTES_MAX), {}, "more than"),
        (None, {"issuer": "https://other.example"}, "calls itself"),
        (None, {"jwks_uri": "ftp://127.0.0.1/keys"}, "not an HTTPS address"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_wrong_answer_is_reported(provider, fault, metadata, words):
    provider.fault, provider.metadata = fault, metadata
    with pytest.raises(ProviderFailure, match=words):
        trio.run(verify, Issuer(provider.provider()), provider.token())
    assert provider.requests == [DISCOVERY]


def test_only_a_provider_on_loopback_may_do_without_tls():
    local, remote = "http://127.0.0.1:1/a", "https://sso.example/a"
    assert transport.is_safe(local, local)
    assert transport.is_safe(remote, local)
    for url in (
        local,
        "http://sso.example",
        "https://u:p@sso.example",
        "https://[",
        "javascript:a",
    ):
        assert not transport.is_safe(url, remote)


def test_stored_keys_need_no_provider(provider):
    issuer = Issuer(provider.provider(jwks=(json.dumps(provider.keys[0].jwk),)))
    assert trio.run(verify, issuer, provider.token())
    provider.keys.append(SigningKey("second"))
    with pytest.raises(BadSignature):
        trio.run(verify, issuer, provider.token())
    assert provider.requests == []


def test_a_private_ca_is_trusted_only_where_it_is_given(tmp_path):
    key, now = ec.generate_private_key(ec.SECP256R1()), dt.datetime.now(dt.UTC)
    name, day = x509.Name.from_rfc4514_string("CN=kubernetes"), dt.timedelta(1)
    address = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    pem = serialization.Encoding.PEM
    ca = builder.add_extension(address, False).sign(key, hashes.SHA256()).public_bytes(pem)
    private = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (tmp_path / "pem").write_bytes(ca + private)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "pem")
    with fake_provider(tls) as server:
        assert trio.run(verify, Issuer(server.provider(ca=ca.decode())), server.token())
        with pytest.raises(ProviderFailure, match=r"(?i)certificate.verify.failed"):
            trio.run(verify, Issuer(server.provider()), server.token())


@pytest.mark.parametrize("methods", [None, ["client_secret_post"]])
def test_a_code_works_only_in_its_own_flow(provider, methods):
    provider.metadata = {"token_endpoint_auth_methods_supported": methods}

    async def story():
        issuer = Issuer(provider.provider(client_secret=SECRET))
        assert (await sign_in(provider, issuer, {"iss": provider.url})).claims["sub"] == "7"
        other = await code_flow.start(issuer, PAGE, SystemEntropy())
        for changes, claims, words in (
            ({"state": other.state}, {}, "answer belongs to another sign-in"),
            ({"iss": "https://other.example"}, {}, "answer belongs to another sign-in"),
            ({"code": provider.sign_in(other.url)}, {}, "invalid_grant"),
            ({}, {"nonce": "of another flow"}, "token belongs to another sign-in"),
            ({}, {"nonce": None}, "token belongs to another sign-in"),
            ({}, {"aud": [CLIENT, "app"], "azp": "app"}, "another client"),
            ({}, {"aud": "app"}, "audience"),
        ):
            with pytest.raises((InvalidIdentity, ProviderFailure), match=words):
                await sign_in(provider, issuer, changes, **claims)
        with pytest.raises(ProviderFailure, match="invalid_client") as refusal:
            await sign_in(provider, Issuer(provider.provider(client_secret="outdated")))
        assert "outdated" not in str(refusal.value)

    trio.run(story)


@pytest.mark.parametrize("page", [None, "javascript:alert(1)", "http://sso.example/logout"])
def test_a_sign_in_works_without_a_usable_address_for_signing_out(provider, page):
    provider.metadata = {"end_session_endpoint": page}
    redeemed = trio.run(sign_in, provider, Issuer(provider.provider(client_secret=SECRET)))
    assert (redeemed.claims["sub"], redeemed.sign_out_url) == ("7", "")


def test_each_provider_is_asked_for_a_new_login_in_terms_that_it_knows():
    assert code_flow.with_login("https://sso.example/a?b=c").endswith("c&prompt=login&max_age=15")
    assert code_flow.with_login(f"{tokens.GOOGLE}/a?b=c").endswith("c&prompt=select_account")


def test_only_google_may_omit_the_scheme_of_its_issuer(provider):
    def check(named, issuer):
        token, keys = provider.token(iss=named), provider.key_set()["keys"]
        assert tokens.verify(token, keys, issuer, [CLIENT], time.time())["iss"] == issuer
        assert tokens.claimed_issuer(token) == issuer

    check("accounts.google.com", tokens.GOOGLE)
    check(tokens.GOOGLE, tokens.GOOGLE)
    for named in ("sso.example", "accounts.google.com"):
        with pytest.raises(InvalidIdentity, match="issuer"):
            check(named, "https://sso.example")


def test_no_role_imports_the_library_before_it_sees_a_token():
    sources = Path(cfs.__file__).parent.rglob("*.py")
    assert [p for p in sources if re.search(r"(?m)^(import|from) jwt\b", p.read_text())] == []
