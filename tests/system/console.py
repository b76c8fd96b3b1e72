"""Clients of the console: plain HTTP for the admin API, and headless Chromium for the page."""

from __future__ import annotations

import contextlib
import http.client
import json
import shutil
from urllib.parse import urlencode, urlsplit

from playwright.sync_api import sync_playwright

from tests.system.cluster import cfs_json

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
                text = response.read().decode()
            if response.status != 503:
                break
        return response.status, response.headers, text

    def get(self, route, /, *, expect=200, **query):
        return self._json(expect, "GET", f"{route}?{urlencode(query, errors='surrogateescape')}")

    def post(self, route, /, *, expect=200, **body):
        return self._json(expect, "POST", route, json.dumps(body))

    def _json(self, expect, method, route, body=None):
        status, _, text = self.send(method, f"/api/v1{route}", body)
        assert status == expect, (method, route, status, text)
        return json.loads(text)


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
def visit(browser, link, *, outage=False, **options):
    """Open a page, and fail if it logs an error, opens an alert or gets a cookie.

    With `outage`, the cluster may fail to answer in time, which Chromium logs as status 503.
    """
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
            assert [line for line in logged if not (outage and "status of 503" in line)] == []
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
