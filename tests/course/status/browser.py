"""Headless Chromium, and a port that serves it the live page with a status that the test sets."""

import asyncio
import os
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

import pytest
from selenium.webdriver import ActionChains, Chrome, ChromeOptions, ChromeService
from selenium.webdriver.support.wait import WebDriverWait

from p2pfl.link.address import Address
from p2pfl.link.web.pages import PagePort, PageRoute, Pages

FLAGS = (
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage", "--hide-scrollbars", "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)  # fmt: skip


class Browser(Chrome):
    """Chromium that can reach only this host. Skips the test if it is not installed."""

    def __init__(self) -> None:
        binary, driver = shutil.which("chromium") or shutil.which("chromium-browser"), shutil.which("chromedriver")
        if not binary or not driver:
            pytest.skip("needs chromium and chromedriver on PATH; on Debian: apt install chromium chromium-driver")
        options = ChromeOptions()
        options.binary_location = binary
        options.set_capability("goog:loggingPrefs", {"browser": "SEVERE"})
        for flag in FLAGS:
            options.add_argument(flag)
        if hasattr(os, "geteuid") and os.geteuid() == 0:
            options.add_argument("--no-sandbox")  # it does not start as root otherwise
        # With the path of a driver, Selenium does not start its manager, which downloads and sends statistics.
        super().__init__(options, ChromeService(driver))

    def screen(self, width: int = 1280, height: int = 900, scheme: str = "light", motion: str = "reduce") -> None:
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
        wishes = {"prefers-color-scheme": scheme, "prefers-reduced-motion": motion}
        features = [{"name": name, "value": value} for name, value in wishes.items()]
        self.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})

    def each(self, selector: str, expression: str = "it.textContent") -> list[Any]:
        """A JavaScript expression for each element `it` that matches."""
        script = f"return [...document.querySelectorAll(arguments[0])].map((it) => {expression})"
        return self.execute_script(script, selector)

    def until(self, condition: Callable[[], object], what: str = "") -> None:
        WebDriverWait(self, 60, 0.05).until(lambda _: condition(), what)

    def sees(self, selector: str, text: str) -> None:
        """Wait until an element has this text."""
        self.until(lambda: any(text in each for each in self.each(selector)), f"no {selector} has {text!r}")

    def click(self, selector: str) -> None:
        self.find_element("css selector", selector).click()

    def press(self, *keys: str) -> None:
        ActionChains(self).send_keys(*keys).perform()

    def errors(self) -> list[str]:
        """The script's errors and what the security policy has blocked, since the last call."""
        return [entry["message"] for entry in self.get_log("browser") if entry["source"] != "network"]


@contextmanager
def serving(routes: dict[str, PageRoute], port: int = 0) -> Iterator[str]:
    """Serve routes on another thread, and give the address of the page."""
    address: Future[str] = Future()
    stop: Future[None] = Future()

    async def serve() -> None:
        with closing(await PagePort.open(Address("127.0.0.1", port), Pages(routes=routes))) as opened:
            address.set_result(f"{opened.address}/live")
            await asyncio.wrap_future(stop)

    with ThreadPoolExecutor(1) as thread:
        served = thread.submit(asyncio.run, serve())
        try:
            yield address.result(60)
        finally:
            stop.set_result(None)
            served.result()
