"""Clients of the console: plain HTTP for the admin API, and headless Chromium for the page."""

from __future__ import annotations

import contextlib
import http.client
import json
import shutil
from urllib.parse import urlencode, urlsplit

from playwright.sync_api import sync_playwright

from tests.system.cluster import cfs, cfs_json, until

WAIT_MS = 90_000
CHROMIUM_FLAGS = (
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)


class Api:
    """The admin API at `url`, as the holder of one token uses it."""

    def __init__(self, url, token="", tls=None):
        self.url = url
        self.token = token
        self._tls = tls

    def send(self, method, target, body=None, **headers):
        """Return the status, headers and text of a response. A busy cluster is asked again."""
        if self.token:
            headers["authorization"] = f"Bearer {self.token}"
        address = urlsplit(self.url).netloc
        for _ in range(10):
            if self._tls:
                connection = http.client.HTTPSConnection(address, timeout=180, context=self._tls)
            else:
                connection = http.client.HTTPConnection(address, timeout=180)
            with contextlib.closing(connection):
                connection.request(method, target, body, headers)
                response = connection.getresponse()
                text = response.read().decode(errors="surrogateescape")
            if response.status != 503:
                break
        return response.status, response.headers, text

    def get(self, route, /, *, expect=200, **query):
        return self._json(expect, "GET", f"{route}?{urlencode(query, errors='surrogateescape')}")

    def post(self, route, /, *, expect=200, **body):
        return self._json(expect, "POST", route, json.dumps(body))

    def put(self, route, body, /, *, expect=200, **query):
        query = urlencode(query, errors="surrogateescape")
        return self._json(expect, "PUT", f"{route}?{query}", body)

    def _json(self, expect, method, route, body=None):
        status, _, text = self.send(method, f"/api/v1{route}", body)
        assert status == expect, (method, route, status, text)
        return json.loads(text)


def admin(cluster, *words):
    """Run a command with --json, and check the published fields of tokens and audit entries."""
    arguments = (*words, "--dir", cluster.state / "admin")
    checked = words[:2] == ("admin", "token") or words == ("admin", "audit")
    return (cfs_json(*arguments) if checked else cfs(*arguments, "--json")).stdout


def connect(cluster):
    url = (cluster.state / "admin/console/url").read_text()
    created = admin(cluster, "admin", "token", "create", "script", "--role", "administrator")
    return Api(url, json.loads(created)["token"])


def as_role(api, role, **options):
    return Api(api.url, api.post("/tokens", name=f"a-{role}", role=role, **options)["secret"])


def recorded(api, **fields):
    """Wait for an audit entry with these fields, and return the newest."""

    def matching():
        return [e for e in api.get("/audit")["entries"] if fields.items() <= e.items()]

    return until(matching, seconds=90, what=f"an audit entry with {fields}")[-1]


def sign_in_with_key(api, key):
    return Api(api.url, Api(api.url).post("/session/key", **key)["secret"])


def sign_in_link(cluster, name, role):
    """Return the JSON output of `cfs console`."""
    options = ("--name", name, "--role", role, "--dir", cluster.state / "admin")
    return json.loads(cfs_json("console", *options).stdout)


@contextlib.contextmanager
def chromium():
    """Run the installed Chromium, which can reach nothing but loopback."""
    program = shutil.which("chromium")
    assert program, "chromium is not installed: run packaging/packages.sh test"
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=CHROMIUM_FLAGS)
        with contextlib.closing(browser):
            yield browser


@contextlib.contextmanager
def visit(browser, link, *, outage=False, refusals=False, **options):
    """Open a page, and fail if it logs an error, opens an alert or gets a cookie.

    With `outage`, the cluster may fail to answer in time, which Chromium logs as status 503.
    With `refusals`, the console may refuse requests.
    """
    expected = ["status of 503"] * outage + ["status of 40"] * refusals
    logged = []
    with contextlib.closing(browser.new_context(**options)) as context:
        page = context.new_page()
        page.set_default_timeout(WAIT_MS)
        page.on("console", lambda m: m.type in {"error", "warning"} and logged.append(m.text))
        page.on("pageerror", lambda error: logged.append(error.stack))
        page.on("dialog", lambda dialog: (logged.append(dialog.message), dialog.dismiss()))
        try:
            page.goto(link)
            yield page
        finally:
            assert [line for line in logged if not any(text in line for text in expected)] == []
        assert context.cookies() == []


def show(page, view):
    """Go to a view by its link, and wait until it has loaded."""
    page.locator(f'nav a[href="#/{view}"]').click()
    page.locator(f"#{view} > :not(.loading)").first.wait_for()


def confirm(page, button):
    """Click an action's button and confirm it; return the command that the dialog showed."""
    button.click()
    command = page.locator("dialog code:not(:empty)").inner_text()
    page.locator("dialog footer button").last.click()
    page.locator("dialog").wait_for(state="detached")
    return command
