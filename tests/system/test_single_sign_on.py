"""A real OIDC server signs people in through Chromium, and the AWS CLI gets its own keys.

`make sso` installs both programs. The commands of the two manual pages run here too.
"""

import contextlib
import hashlib
import json
import socket
import subprocess
import sys
import time
from pathlib import Path
from urllib.parse import parse_qsl, urlencode, urlsplit

import boto3
import jwt
import pytest
from botocore import UNSIGNED
from botocore.config import Config
from cryptography.hazmat.primitives.asymmetric import rsa

from cfs.cli.commands.up import free_port
from cfs.fs.oidc.issuers import RETRY_S
from tests.system.cluster import cfs, run, until
from tests.system.console import WAIT_MS, Api, admin, chromium, connect, recorded, sign_in_link
from tests.system.runbook import compare, examples_in
from tests.system.test_s3 import serving
from tests.unit.fs.gateway.s3.served import http_request
from tests.unit.fs.gateway.s3.temporary import outcome
from tests.unit.fs.oidc import provider as fake
from tests.unit.fs.oidc.provider import SigningKey, fake_provider, forgeries

pytestmark = pytest.mark.acceptance

OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1)
TOOLS = Path(sys.prefix, "tools/sso")
SECRET = "s3cret with: +%"
PEOPLE = {"ann": {"groups": ["storage"]}, "bob": {"groups": ["staff"], "uid": 2002}}
KUBERNETES = "https://kubernetes.default.svc.cluster.local"


class Server:
    """The OIDC server. It signs with the last of `keys`, which a test may add to."""

    def __init__(self, directory, console):
        self.directory, self.page, self.port = directory, f"{console}/", free_port()
        self.url, self.keys, self._process = f"http://127.0.0.1:{self.port}", [], None

    def rotate(self):
        self.stop()
        private = rsa.generate_private_key(65537, 2048)
        self.keys = [SigningKey(f"key-{time.time_ns()}", private, "RS256")]
        self.start()

    def start(self):
        (key,) = self.keys
        jwk = jwt.algorithms.RSAAlgorithm.to_jwk(key.private, as_dict=True) | {"kid": key.name}
        del jwk["key_ops"]
        client = {"client_id": "cfs", "client_secret": SECRET, "redirect_uris": [self.page]}
        settings = {"port": self.port, "modules": str(TOOLS), "people": PEOPLE}
        file = self.directory / "server.json"
        file.write_text(json.dumps(settings | {"client": client, "keys": [jwk]}))
        script = Path(__file__).with_name("oidc_server") / "server.js"
        self._process = subprocess.Popen([TOOLS / "bin/node", script, file])
        until(self._listens, seconds=120, what="the OIDC server")

    def stop(self):
        if self._process:
            self._process.kill()
            self._process.wait()

    def _listens(self):
        assert self._process.poll() is None
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", self.port))

    def claims(self, **more):
        claims = {"iss": self.url, "aud": "cfs", "sub": "bob", "exp": int(time.time()) + 3600}
        return {n: v for n, v in (claims | PEOPLE["bob"] | more).items() if v is not None}

    def token(self, **more):
        return self.keys[-1].sign(self.claims(**more))


@pytest.fixture(scope="module")
def api(cluster):
    return connect(cluster)


@pytest.fixture(scope="module")
def browser():
    with chromium() as running:
        yield running


@pytest.fixture(scope="module")
def gateways(cluster):
    with serving(cluster) as (_, second):
        output = cluster.up().stdout
        yield next(word for word in output.partition("s3:")[2].split()), second


@pytest.fixture(scope="module")
def server(cluster, api, tmp_path_factory):
    assert (TOOLS / "node_modules").exists(), "the OIDC server is not installed: run make sso"
    server = Server(tmp_path_factory.mktemp("oidc"), api.url)
    try:
        server.rotate()
        (server.directory / "secret.txt").write_text(f"{SECRET}\n")
        yield server
    finally:
        server.stop()


def follow(page, section, cluster, directory, **replaced):
    """Run the examples of a section of the manual, in a directory that has their files."""
    examples = examples_in(page, section)
    assert examples
    for _, command, documented in examples:
        typed = command
        for shown, real in replaced.items():
            typed = typed.replace(shown, real)
        words = [directory / w if (directory / w).is_file() else w for w in typed.split()[1:]]
        done = cfs(*words, "--dir", cluster.state / "admin", timeout=300)
        printed = done.stdout + done.stderr
        for shown, real in replaced.items():
            printed = printed.replace(real, shown)
        compare(command, documented, printed)


@pytest.fixture(scope="module")
def corp(cluster, server):
    issuer = {"https://sso.example.com": server.url}
    for section in ("Let people manage the cluster", "Let people reach their files"):
        follow("single-sign-on.md", section, cluster, server.directory, **issuer)
    admin(cluster, "s3", "bucket", "create", "bobs", "--user", "2002")
    return server


def log_in(page, name):
    """Fill in the server's own pages."""
    page.locator("input[name=login]").fill(name)
    page.locator("input[name=password]").fill("any")
    page.get_by_role("button", name="Sign-in").click()
    page.get_by_role("button", name="Continue").click()


@contextlib.contextmanager
def tab(browser, url):
    with contextlib.closing(browser.new_context()) as context:
        page, errors = context.new_page(), []
        page.set_default_timeout(WAIT_MS)
        page.route("**/*", _only_loopback)  # the server's pages name a font on the internet
        page.on("pageerror", lambda error: errors.append(error.stack))
        page.goto(url)
        yield page
        assert errors == []


def _only_loopback(route):
    (route.continue_ if urlsplit(route.request.url).hostname == "127.0.0.1" else route.abort)()


@contextlib.contextmanager
def signed_in(browser, api, name):
    with tab(browser, api.url) as page:
        page.get_by_role("button", name="Sign in with corp").click()
        log_in(page, name)
        yield page


def session_of(page, api):
    page.locator(".account").wait_for()
    assert "code=" not in page.url
    return Api(api.url, json.loads(page.evaluate("sessionStorage.session"))["secret"])


def id_token(browser, server, name):
    """Get an ID token as another application would."""
    verifier = "v" * 43
    challenge = jwt.utils.base64url_encode(hashlib.sha256(verifier.encode()).digest()).decode()
    query = {"client_id": "cfs", "redirect_uri": server.page}
    asked = {"response_type": "code", "scope": "openid profile", "code_challenge_method": "S256"}
    url = f"{server.url}/auth?{urlencode(query | asked | {'code_challenge': challenge})}"
    with tab(browser, url) as page:
        log_in(page, name)
        page.wait_for_url(f"{server.page}?*")
        code = dict(parse_qsl(urlsplit(page.url).query))["code"]
    form = query | {"grant_type": "authorization_code", "code": code, "code_verifier": verifier}
    kind = {"Content-Type": "application/x-www-form-urlencoded"}
    body = urlencode(form | {"client_secret": SECRET}).encode()
    return json.loads(http_request(f"{server.url}/token", "POST", body, kind)[1])["id_token"]


def test_people_get_the_role_or_the_files_of_their_rule(cluster, api, browser, corp):
    with signed_in(browser, api, "ann") as page:
        ann = session_of(page, api)
        assert page.locator(".account").inner_text().split() == ["corp:ann", "administrator"]
    ann.post("/snapshots", name="by-ann", path="/")
    recorded(api, action="oidc_sign_in", user="corp:ann", outcome="ok", via="console")
    recorded(api, action="snapshot_create", user="corp:ann", outcome="ok")
    with signed_in(browser, api, "bob") as page:
        bob = session_of(page, api)
        page.get_by_role("link", name="bobs").wait_for()
    bob.put("/objects/content", b"by bob", bucket="bobs", path="a")
    assert (cluster.mount / "bobs/a").stat().st_uid == 2002
    bob.get("/status", expect=403)
    link = bob.post("/objects/link", bucket="bobs", path="a", valid_s=60)["path"]
    assert Api(api.url).send("GET", link)[::2] == (200, "by bob")
    bob.post("/objects/link", bucket="bobs", path="a", valid_s=86_400, expect=409)
    recorded(api, action="oidc_sign_in", user="corp:bob", outcome="ok")
    with signed_in(browser, api, "eve") as page:
        page.get_by_text("No rule gives corp:eve access").wait_for()
    recorded(api, action="oidc_sign_in", user="corp:eve", outcome="denied")
    with tab(browser, f"{api.url}/?code=stolen&state=foreign") as page:
        page.get_by_text("did not begin in this tab").wait_for()
    admin(cluster, "s3", "key", "revoke-temporary")
    ann.get("/session", expect=401)
    bob.get("/session/key", expect=401)
    assert Api(api.url).send("GET", link)[0] == 403


@pytest.mark.parametrize("gives", [("--role", "administrator"), ("--user", "2002")])
def test_signing_out_ends_both_sessions_and_the_next_sign_in_asks_again(
    cluster, api, browser, tmp_path, gives
):
    visits = []

    def at_provider(route):
        parts = urlsplit(route.request.url)
        visits.append(query := dict(parse_qsl(parts.query)))
        if parts.path == "/end_session_endpoint":
            back = query["post_logout_redirect_uri"]
        else:
            answer = {"code": provider.sign_in(route.request.url), "state": query["state"]}
            back = f"{query['redirect_uri']}?{urlencode(answer)}"
        route.fulfill(status=302, headers={"location": back})

    def sign_in():
        page.get_by_role("button", name="Sign in with other").click()
        return session_of(page, api)

    (tmp_path / "secret").write_text(fake.SECRET)
    with fake_provider() as provider, contextlib.ExitStack() as stack:
        client = "--client-id", fake.CLIENT, "--client-secret-file", tmp_path / "secret"
        admin(cluster, "oidc", "provider", "set", "other", "--issuer", provider.url, *client)
        stack.callback(admin, cluster, "oidc", "provider", "remove", "other")
        rule = "everybody", "--provider", "other", "--claim", "sub=7", *gives
        admin(cluster, "oidc", "rule", "add", *rule)
        route = "/session" if "--role" in gives else "/session/key"
        until(lambda: "other" in str(api.get("/session/providers")), seconds=60, what="the offer")
        page = stack.enter_context(tab(browser, api.url))
        page.route(f"{provider.url}/**", at_provider)
        session = sign_in()
        file = {"bucket": f"left{gives[0]}", "path": "a"}
        api.post("/buckets", name=file["bucket"], user="2002")
        session.put("/objects/content", b"shared", **file)
        link = session.post("/objects/link", **file)["path"]
        assert Api(api.url).send("GET", link)[0] == 200
        second = page.context.new_page()
        second.route(f"{provider.url}/**", at_provider)
        second.goto(api.url)
        second.get_by_role("button", name="Sign in with other").click()
        other = session_of(second, api)
        del visits[1:]
        with page.expect_event("load"):
            page.get_by_role("button", name="Sign out").click()
        second.get_by_role("button", name="Sign in with other").wait_for()
        session.get(route, expect=401)
        until(lambda: other.send("GET", f"/api/v1{route}")[0] == 401, seconds=30, what="its end")
        assert Api(api.url).send("GET", link)[0] == 403
        sign_in()
        page.evaluate("sessionStorage.clear()")  # as if the tab had been closed
        page.reload()
        sign_in()
    assert [visit.get("prompt") for visit in visits] == [None, None, "login", None]
    hint = jwt.decode(visits[1]["id_token_hint"], options={"verify_signature": False})
    assert hint["nonce"] == visits[0]["nonce"]


def federate(gateway, token, rule="staff"):
    config = Config(signature_version=UNSIGNED, retries={"total_max_attempts": 1})
    client = boto3.client("sts", endpoint_url=gateway, region_name="us-east-1", config=config)
    role = {"RoleArn": f"arn:aws:iam::000000000000:role/{rule}", "RoleSessionName": "test"}
    return client.assume_role_with_web_identity(WebIdentityToken=token, **role)["Credentials"]


def test_only_the_servers_current_tokens_are_web_identities(api, browser, corp, gateways):
    first, second = gateways
    old = id_token(browser, corp, "bob")
    keys = federate(first, old)
    s3 = boto3.client(
        "s3",
        endpoint_url=second,
        aws_access_key_id=keys["AccessKeyId"],
        aws_secret_access_key=keys["SecretAccessKey"],
        aws_session_token=keys["SessionToken"],
    )
    s3.put_object(Bucket="bobs", Key="b", Body=b"at the other gateway")
    for kind, token in forgeries(corp).items():
        assert outcome(federate, first, token) == "InvalidIdentityToken", kind
    assert outcome(federate, first, corp.token(exp=1)) == "ExpiredTokenException"
    corp.rotate()
    new = id_token(browser, corp, "bob")
    until(lambda: outcome(federate, first, new) == "ok", seconds=6 * RETRY_S, what="the new key")
    assert outcome(federate, first, old) == "InvalidIdentityToken"
    assert outcome(s3.list_buckets) == "ok"
    with signed_in(browser, api, "ann") as page:
        session_of(page, api).get("/tokens")


def test_the_aws_cli_gets_and_renews_its_keys(cluster, gateways, tmp_path):
    signer, token = SigningKey("k"), tmp_path / "token"
    (tmp_path / "jwks.json").write_text(json.dumps({"keys": [signer.jwk]}))
    pod = {"namespace": "ml", "serviceaccount": {"name": "trainer"}}
    claims = {"iss": KUBERNETES, "aud": ["cfs"], "exp": int(time.time()) + 3600}
    token.write_text(
        signer.sign(claims | {"sub": "system:serviceaccount:ml:trainer", "kubernetes.io": pod})
    )
    admin(cluster, "s3", "bucket", "create", "models", "--user", "2001")
    follow("temporary-keys.md", "Give keys to Kubernetes pods", cluster, tmp_path)
    key = json.loads(admin(cluster, "s3", "key", "create", "--user", "2001"))
    role = f"endpoint_url = {gateways[1]}\nrole_arn = arn:aws:iam::000000000000:role/ml"
    (tmp_path / "config").write_text(
        f"[profile app]\naws_access_key_id = {key['access']}\n"
        f"aws_secret_access_key = {key['secret']}\n"
        f"[profile job]\n{role}\nsource_profile = app\nduration_seconds = 900\n"
        f"[profile pod]\n{role}\nweb_identity_token_file = {token}\n"
    )
    with socket.socket() as closed:  # a request that is addressed to Amazon ends here
        closed.bind(("127.0.0.1", 0))
        environment = {
            "HOME": str(tmp_path),
            "AWS_CONFIG_FILE": str(tmp_path / "config"),
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_PAGER": "",
            "https_proxy": f"http://127.0.0.1:{closed.getsockname()[1]}",
        }

        def aws(profile, *words, check=True):
            return run(
                TOOLS / "bin/aws", "--profile", profile, *words, env=environment, check=check
            )

        def cached():
            files = (tmp_path / ".aws/cli/cache").glob("*.json")
            return {file: json.loads(file.read_text()) for file in files}

        for profile in ("job", "pod"):
            aws(profile, "s3", "cp", token, f"s3://models/{profile}")
            assert (cluster.mount / "models" / profile).stat().st_uid == 2001
        before = cached()
        for file, answer in before.items():  # the CLI now takes both keys for nearly expired
            soon = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 30))
            answer["Credentials"]["Expiration"] = soon
            file.write_text(json.dumps(answer))
        assert "assumed-role/2001/" in aws("job", "sts", "get-caller-identity").stdout
        assert "assumed-role/ml/" in aws("pod", "sts", "get-caller-identity").stdout
        names = [{a["Credentials"]["AccessKeyId"] for a in c.values()} for c in (before, cached())]
        assert len(names[0] | names[1]) == 4
        follow("temporary-keys.md", "End temporary keys", cluster, tmp_path)
        assert aws("pod", "s3", "ls", "s3://models", check=False).returncode


def test_local_sign_in_works_while_the_provider_is_down(cluster, api, browser, corp):
    with signed_in(browser, api, "ann") as page:
        ann = session_of(page, api)
    corp.stop()
    with tab(browser, sign_in_link(cluster, "local", "administrator")["link"]) as page:
        session_of(page, api).get("/tokens")
    ann.get("/tokens")
    failed = cfs("oidc", "check", "corp", "--dir", cluster.state / "admin", check=False)
    assert (failed.returncode, "corp is unavailable" in failed.stderr) == (1, True)
    admin(cluster, "oidc", "provider", "remove", "corp")
    ann.get("/session", expect=401)
    logs = "".join(path.read_text(errors="replace") for path in cluster.state.rglob("*.log"))
    assert "oidc_provider_set" in logs
    assert SECRET not in logs + json.dumps(api.get("/audit"))
