"""Headless Firefox, through geckodriver. Playwright needs commands that Firefox ESR lacks."""

import contextlib
import http.client
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from cfs.cli.commands.up import free_port
from tests.system.console import WAIT_MS

GECKODRIVER = Path(sys.executable).with_name("geckodriver")
PREFERENCES = {"network.dns.disabled": True, "network.proxy.type": 0}
_COLLECT_ERRORS = """
window.errors = [];
for (const kind of ["error", "unhandledrejection", "securitypolicyviolation"])
  addEventListener(kind, (e) => errors.push(`${kind}: ${e.message ?? e.reason ?? e.blockedURI}`));
"""


class Window:
    """A WebDriver session. Any command fails while the page shows an alert."""

    def __init__(self, port, program, downloads):
        self._port, self._session = port, "/session"
        saving = {"browser.download.folderList": 2, "browser.download.dir": str(downloads)}
        preferences = PREFERENCES | (saving if downloads else {})
        options = {"binary": program, "args": ["-headless"], "prefs": preferences}
        wanted = {"moz:firefoxOptions": options, "timeouts": {"implicit": WAIT_MS}}
        self._session += "/" + self.call("", capabilities={"alwaysMatch": wanted})["sessionId"]

    def call(self, command, method="POST", **fields):
        driver = http.client.HTTPConnection("127.0.0.1", self._port, timeout=2 * WAIT_MS / 1000)
        with contextlib.closing(driver):
            driver.request(method, self._session + command, json.dumps(fields))
            response = driver.getresponse()
            value = json.load(response)["value"]
        assert response.status == 200, (command, fields, value)
        return value

    def evaluate(self, script):
        return self.call("/execute/sync", script=script, args=[])

    def find(self, selector):
        """Wait for an element that matches a CSS selector or an XPath, and return its id."""
        using = "xpath" if selector.startswith("//") else "css selector"
        (element,) = self.call("/element", using=using, value=selector).values()
        return element

    def click(self, selector):
        self.call(f"/element/{self.find(selector)}/click")

    def type(self, selector, text):
        self.call(f"/element/{self.find(selector)}/value", text=text)

    def close(self):
        self.call("", "DELETE")


@contextlib.contextmanager
def firefox(link, downloads=None):
    """Open a page in a browser that resolves no names, and fail if it raises an error later."""
    program, port = shutil.which("firefox-esr"), free_port()
    if not (program and GECKODRIVER.exists()):
        pytest.skip("Firefox or its driver is missing: run make firefox")
    command = (GECKODRIVER, f"--port={port}", f"--websocket-port={free_port()}")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as driver:
        try:
            assert "Listening" in driver.stdout.readline()
            with contextlib.closing(Window(port, program, downloads)) as window:
                window.call("/url", url=link)
                window.evaluate(_COLLECT_ERRORS)
                yield window
                assert window.evaluate("return errors") == []
        finally:
            driver.terminate()
