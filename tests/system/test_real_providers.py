"""Follows the manual with a real Keycloak and a real Kubernetes API server, both on loopback.

`make rotation PARTS=providers` installs them.
"""

import contextlib
import json
import os
import re
import secrets
import signal
import subprocess
import sys
import textwrap
from pathlib import Path
from urllib.parse import urlencode

import boto3
import pytest

from cfs.cli import embedded_s3
from cfs.cli.commands.up import free_port
from cfs.fs.oidc.issuers import RETRY_S
from tests.kubernetes.cluster import PROGRAMS
from tests.system.cluster import until
from tests.system.console import Api, admin, chromium, connect
from tests.system.runbook import DOCS
from tests.system.test_single_sign_on import KUBERNETES, federate, follow, session_of, tab
from tests.unit.fs.gateway.s3.temporary import outcome

pytestmark = pytest.mark.rotation

OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1)
KEYCLOAK = Path(sys.prefix, "tools/keycloak")
START_S = 900
JSON = {"Content-Type": "application/json"}
PASSWORD = secrets.token_hex(12)
PEOPLE = {
    "ann": ["/storage"],
    "bob": ["/staff"],
    "cyd": ["/staff", "/watchers"],
    "eve": ["/guests/storage"],
}


@contextlib.contextmanager
def running(directory, *words, **variables):
    """Run a server; yield a function that fails with its log if it has ended."""
    log = directory / f"{Path(words[0]).name}.log"
    environment = os.environ | variables
    with (
        log.open("wb") as output,
        subprocess.Popen(
            words, stdout=output, stderr=output, env=environment, process_group=0
        ) as process,
    ):

        def is_alive():
            assert process.poll() is None, log.read_text()[-3000:]
            return True

        try:
            yield is_alive
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # Keycloak's script has a child


def shell(script, directory, environment, *, check=True):
    done = subprocess.run(
        ["sh", "-ec", script], cwd=directory, env=os.environ | environment, capture_output=True,
        text=True, timeout=START_S, check=False,
    )  # fmt: skip
    assert not (check and done.returncode), f"{script}\n{done.stdout}{done.stderr}"
    return None if done.returncode else done.stdout


def client_for(gateway, token, role):
    keys = federate(gateway, token, role)
    return boto3.client(
        "s3",
        endpoint_url=gateway,
        aws_access_key_id=keys["AccessKeyId"],
        aws_secret_access_key=keys["SecretAccessKey"],
        aws_session_token=keys["SessionToken"],
    )


class Keycloak:
    """A running Keycloak, through its HTTP interfaces."""

    def __init__(self, url):
        self.url = url

    def is_ready(self):
        with contextlib.suppress(OSError):
            return Api(self.url).send("GET", "/realms/master")[0] == 200
        return False

    def tokens(self, realm, **form):
        body = urlencode({"grant_type": "password", "password": PASSWORD, **form}).encode()
        kind = {"Content-Type": "application/x-www-form-urlencoded"}
        path = f"/realms/{realm}/protocol/openid-connect/token"
        status, _, text = Api(self.url).send("POST", path, body, **kind)
        assert status == 200, text
        return json.loads(text)

    def manage(self, method, path, document=None):
        token = self.tokens("master", client_id="admin-cli", username="admin")["access_token"]
        body = None if document is None else json.dumps(document).encode()
        status, _, text = Api(self.url, token).send(method, f"/admin/realms{path}", body, **JSON)
        assert status < 300, text
        return json.loads(text or "null")


@pytest.fixture
def keycloak(tmp_path):
    """A Keycloak whose realm `corp` has groups and people, but no client for CFS."""
    assert (KEYCLOAK / "installed").exists(), "Keycloak is not installed: run make keycloak"
    port = free_port()
    server = Keycloak(f"http://127.0.0.1:{port}")
    options = ("--db=dev-mem", "--http-host=127.0.0.1", f"--http-port={port}")
    with running(
        tmp_path,
        *(KEYCLOAK / "bin/kc.sh", "start-dev", *options),
        JAVA_OPTS_KC_HEAP="-Xms64m -Xmx400m",
        JAVA_OPTS_APPEND="-XX:TieredStopAtLevel=1",
        KC_BOOTSTRAP_ADMIN_USERNAME="admin",
        KC_BOOTSTRAP_ADMIN_PASSWORD=PASSWORD,
    ) as is_alive:
        until(lambda: is_alive() and server.is_ready(), seconds=START_S, what="Keycloak")
        groups = [{"name": name} for name in ("storage", "staff", "watchers")]
        groups.append({"name": "guests", "subGroups": [{"name": "storage"}]})
        users = [
            {"username": name, "firstName": name, "lastName": name, "email": f"{name}@example.com"}
            | {"enabled": True, "groups": paths}
            | {"credentials": [{"type": "password", "value": PASSWORD}]}
            for name, paths in PEOPLE.items()
        ]
        realm = {"realm": "corp", "enabled": True, "groups": groups, "users": users}
        server.manage("POST", "", realm)
        yield server


def test_the_recipe_for_keycloak_signs_people_in_and_out(cluster, keycloak, tmp_path):
    def sign_in(name):
        page.get_by_role("button", name="Sign in with corp").click()
        page.locator("#username").fill(name)
        page.locator("#password").fill(PASSWORD)
        page.locator("#kc-login").click()

    def sign_out():
        with page.expect_event("load"):
            page.get_by_role("button", name="Sign out").click()
        page.get_by_role("button", name="Sign in with corp").wait_for()
        assert keycloak.manage("GET", f"/corp/clients/{client['id']}/user-sessions") == []

    api, gateway = connect(cluster), embedded_s3.url(cluster.state)
    real = {"https://sso.example.com": keycloak.url, "https://cfs.example.com:7480": api.url}
    steps = (DOCS / "keycloak.md").read_text().partition("\n3. ")[0]
    script = textwrap.dedent("".join(re.findall(r"^ {7}.*\n", steps, re.MULTILINE)))
    for shown, address in real.items():
        script = script.replace(shown, address)
    tool = {"PATH": f"{KEYCLOAK / 'bin'}:{os.environ['PATH']}", "KC_CLI_PASSWORD": PASSWORD}
    shell(script, tmp_path, tool | {"KC_OPTS": f"-Duser.home={tmp_path}"})
    follow("keycloak.md", None, cluster, tmp_path, **real)
    watchers = "watchers", "--provider", "corp", "--claim", "groups=/watchers", "--role", "viewer"
    admin(cluster, "oidc", "rule", "add", *watchers)
    (client,) = keycloak.manage("GET", "/corp/clients?clientId=cfs")

    with chromium() as browser, tab(browser, api.url) as page:  # all share one browser
        sign_in("ann")
        ann = session_of(page, api)
        assert page.locator(".account").inner_text().split() == ["corp:ann", "administrator"]
        sign_out()
        ann.get("/session", expect=401)
        sign_in("bob")
        bob = session_of(page, api)
        bob.put("/objects/content", b"by bob", bucket="shared", path="a")
        assert (cluster.mount / "shared/a").stat().st_uid == 2001
        sign_out()
        bob.get("/session/key", expect=401)
        sign_in("cyd")
        session_of(page, api).get("/status")
        page.locator('nav a[href="#/files"]').click()
        page.get_by_role("link", name="shared").wait_for()
        sign_out()
        sign_in("eve")
        page.get_by_text("No rule gives corp:eve access").wait_for()

    def id_token():
        secret = (tmp_path / "secret.txt").read_text().strip()
        form = {"client_id": "cfs", "client_secret": secret, "scope": "openid"}
        return keycloak.tokens("corp", username="bob", **form)["id_token"]

    keycloak.manage("PUT", f"/corp/clients/{client['id']}", {"directAccessGrantsEnabled": True})
    s3 = client_for(gateway, id_token(), "staff")
    assert s3.get_object(Bucket="shared", Key="a")["Body"].read() == b"by bob"
    key = {"name": "next", "providerId": "rsa-generated", "config": {"priority": ["200"]}}
    key["providerType"] = "org.keycloak.keys.KeyProvider"
    keycloak.manage("POST", "/corp/components", key)
    new = id_token()
    until(lambda: outcome(federate, gateway, new) == "ok", seconds=6 * RETRY_S, what="the new key")


def test_the_tokens_of_kubernetes_are_web_identities(cluster, tmp_path):
    programs, (port, etcd, peer) = PROGRAMS / "bin", (free_port() for _ in range(3))
    assert (programs / "kube-apiserver").exists(), "run sh tests/kubernetes/install.sh api"
    url, ca, key = f"https://127.0.0.1:{port}", tmp_path / "apiserver.crt", tmp_path / "sa.key"
    etcd, peer = f"http://127.0.0.1:{etcd}", f"http://127.0.0.1:{peer}"
    gateway = embedded_s3.url(cluster.state)

    def kubectl(words, **more):
        connection = f"--server={url} --certificate-authority={ca} --token={PASSWORD}"
        alone = {"HOME": str(tmp_path), "KUBECONFIG": os.devnull}
        return shell(f"{programs}/kubectl {connection} {words}", tmp_path, alone, **more)

    def token(namespace="ml", audience="cfs"):
        return kubectl(f"create token trainer -n {namespace} --audience {audience}").strip()

    (tmp_path / "users.csv").write_text(f"{PASSWORD},admin,admin,system:masters\n")
    shell(f"openssl genrsa -out {key} 2048", tmp_path, {})
    store = {"data-dir": tmp_path / "etcd", "listen-client-urls": etcd}
    store |= {"advertise-client-urls": etcd, "listen-peer-urls": peer}
    store |= {"initial-advertise-peer-urls": peer, "initial-cluster": f"default={peer}"}
    server = {"etcd-servers": etcd, "cert-dir": tmp_path, "secure-port": port}
    server |= {"bind-address": "127.0.0.1", "advertise-address": "127.0.0.1"}
    server |= {"endpoint-reconciler-type": "none", "service-cluster-ip-range": "192.0.2.0/24"}
    server |= {"token-auth-file": tmp_path / "users.csv", "authorization-mode": "RBAC"}
    server |= {"service-account-key-file": key, "service-account-signing-key-file": key}
    server |= {"service-account-issuer": url, "service-account-jwks-uri": f"{url}/openid/v1/jwks"}
    with contextlib.ExitStack() as stack:
        for name, options in (("etcd", store), ("kube-apiserver", server)):
            flags = (f"--{option}={value}" for option, value in options.items())
            is_alive = stack.enter_context(running(tmp_path, programs / name, *flags))
        until(
            lambda: is_alive() and kubectl("get --raw /readyz", check=False),
            seconds=START_S,
            what="the API server",
        )
        for namespace in ("ml", "other"):
            kubectl(f"create namespace {namespace}")
            kubectl(f"create serviceaccount trainer -n {namespace}")
        assert json.loads(kubectl("get --raw /.well-known/openid-configuration"))["issuer"] == url
        kubectl("get --raw /openid/v1/jwks > jwks.json")
        (tmp_path / "token").write_text(f"{token()}\n")
        admin(cluster, "s3", "bucket", "create", "models", "--user", "2001")
        section = "Give keys to Kubernetes pods"
        follow("temporary-keys.md", section, cluster, tmp_path, **{KUBERNETES: url})
        client_for(gateway, token(), "ml").put_object(Bucket="models", Key="a", Body=b"weights")
        assert (cluster.mount / "models/a").stat().st_uid == 2001
        assert outcome(federate, gateway, token("other"), "ml") == "AccessDenied"
        assert outcome(federate, gateway, token(audience="x"), "ml") == "InvalidIdentityToken"

        role = "--clusterrole=system:service-account-issuer-discovery"
        kubectl(f"create clusterrolebinding discovery {role} --group=system:unauthenticated")
        admin(cluster, "oidc", "provider", "set", "k8s", "--jwks-file", "none", "--ca-file", ca)
        fetched = client_for(gateway, token(), "ml").get_object(Bucket="models", Key="a")
        assert fetched["Body"].read() == b"weights"
