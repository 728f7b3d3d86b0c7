"""Drive headless Chromium with real mouse and keyboard events, through its DevTools pipe."""

import itertools
import json
import shutil
import socket
import subprocess
from contextlib import contextmanager

from kbpg.common.wait import Poll

BROWSER = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
QUIET = (
    *("--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--hide-scrollbars"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
    # The page must fetch nothing: any request fails
    "--proxy-server=127.0.0.1:9",
    "--enable-logging=stderr",
)
TIMEOUT = 120
SHIFT = 8


class Browser:
    """`errors` has the page's exceptions and its violations of the Content-Security-Policy."""

    def __init__(self, pipe):
        self.errors = []
        self._pipe = pipe
        self._received = b""
        self._ids = itertools.count(1)
        self._session = {}
        target = self.call("Target.createTarget", url="about:blank")
        self._session = self.call("Target.attachToTarget", **target, flatten=True)
        self.call("Runtime.enable")
        self.call("Log.enable")

    def call(self, method, **params):
        request = {"id": next(self._ids), "method": method, "params": params, **self._session}
        self._pipe.sendall(json.dumps(request).encode() + b"\0")
        while (message := self._receive()).get("id") != request["id"]:
            if message.get("method") in ("Runtime.exceptionThrown", "Log.entryAdded"):
                self.errors.append(message["params"])
        assert "result" in message, message
        return message["result"]

    def open(self, url, *, width=1100, scheme="light"):
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=2400, deviceScaleFactor=1, mobile=False
        )
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        self.call("Page.navigate", url=url)

    def value(self, expression):
        """Wait until the expression has a true value in a loaded page."""

        def evaluate():
            code = f"document.readyState === 'complete' && ({expression})"
            result = self.call("Runtime.evaluate", expression=code, returnByValue=True)["result"]
            assert result.get("value"), (expression, result, self.errors)
            return result["value"]

        return Poll(TIMEOUT, 0.1).retry(evaluate, AssertionError)

    def text(self, selector):
        return self.value(f"document.querySelector({json.dumps(selector)}).innerText")

    def box(self, selector):
        return self.value(f"document.querySelector({json.dumps(selector)}).getBoundingClientRect().toJSON()")

    def click(self, selector, *, drag=0):
        box = self.box(selector)
        x = box["x"] + box["width"] / 2
        y = box["y"] + box["height"] / 2
        for kind, offset in (("mousePressed", 0), ("mouseMoved", drag), ("mouseReleased", drag)):
            self.call("Input.dispatchMouseEvent", type=kind, x=x + offset, y=y, button="left", clickCount=1)

    def press(self, key, modifiers=0):
        self.call("Input.dispatchKeyEvent", type="keyDown", key=key, modifiers=modifiers)

    def _receive(self):
        while b"\0" not in self._received:
            chunk = self._pipe.recv(1 << 16)
            if not chunk:
                raise EOFError("the browser has exited")
            self._received += chunk
        message, _, self._received = self._received.partition(b"\0")
        return json.loads(message)


@contextmanager
def open_browser(profile):
    """The browser uses the file descriptors 3 and 4."""
    ours, theirs = socket.socketpair()
    ours.settimeout(TIMEOUT)
    argv = [BROWSER, *QUIET, f"--user-data-dir={profile}", "--remote-debugging-pipe", "about:blank"]
    with theirs:
        process = subprocess.Popen(
            ["sh", "-c", 'exec "$@" 3<&0 4>&0', "sh", *argv], stdin=theirs, stderr=subprocess.DEVNULL
        )
    with process, ours:
        try:
            browser = Browser(ours)
            yield browser
            assert browser.errors == []
        finally:
            process.terminate()
