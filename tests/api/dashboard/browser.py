"""A real browser for tests of the page: Debian's Chromium, driven by Playwright. With
TEST_BROWSER=firefox, it is Debian's Firefox.

With SCREENSHOTS=docs/img in the environment the tests renew the pictures of the manual. The picture
of the grid comes from a nightly test."""

import asyncio
import atexit
import os
import shutil
import tempfile
from base64 import b64decode
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

NAMES = ("chromium", "chromium-browser", "google-chrome")
CHROMIUM = next(filter(None, map(shutil.which, NAMES)), None)
FIREFOX = shutil.which("firefox-esr") or shutil.which("firefox")
IS_FIREFOX = os.environ.get("TEST_BROWSER") == "firefox"
SETTLES_MS = 2_000  # time for the page to compute rates before a screenshot
FOLDER = os.environ.get("SCREENSHOTS")
PATIENCE_MS = 60_000  # After a slow response, the page waits up to 25 s before it polls again.
# Disables name lookups, so that a page can reach nothing but 127.0.0.1.
ALONE = "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1"
FIREFOX_DOWNLOADS = tempfile.TemporaryDirectory()
atexit.register(FIREFOX_DOWNLOADS.cleanup)
FIREFOX_ALONE = {"network.dns.disabled": True}
UNUSED = (
    # These features start two more renderers for each window.
    *("WebUIOmniboxPopup", "WebUIOmniboxAimPopup", "SpareRendererForSitePerProcess"),
    # Playwright disables these too, but our list replaces its list.
    *("AimEnabled", "AvoidUnnecessaryBeforeUnloadCheckSync", "DestroyProfileOnBrowserClose"),
    *("HttpsUpgrades", "LensOverlay", "MediaRouter", "NetworkTimeServiceQuerying"),
    *("OptimizationHints", "PaintHolding", "PreconnectToSearch"),
)
NEXT_FRAME = "new Promise((done) => requestAnimationFrame(() => setTimeout(done)))"

playwright = pytest.importorskip(
    "playwright.async_api", reason="pip install --group browser, and chromium"
)
playwright.expect.set_options(timeout=PATIENCE_MS)
expect = playwright.expect  # Unlike `assert`, it waits until the page shows the expected state.
needs_chromium = pytest.mark.skipif(
    (FIREFOX if IS_FIREFOX else CHROMIUM) is None,
    reason="needs the browser: .ci/install chromium firefox",
)
IN_SHARED_BROWSER = (
    pytest.mark.real,
    needs_chromium,
    pytest.mark.asyncio(loop_scope="session"),  # Playwright's objects belong to one event loop.
    pytest.mark.usefixtures("shared_browser"),
)
_browsers: dict[asyncio.AbstractEventLoop, Any] = {}


async def overwrite(field: Any, text: str) -> None:
    """In Firefox, Playwright's `fill` would append to the value of a number field."""
    if IS_FIREFOX and await field.get_attribute("type") == "number":
        await field.press("ControlOrMeta+a")
        await field.press_sequentially(text)
    else:
        await field.fill(text)


class Browsing:
    """A browser page. `faults` lists script errors, popups, foreign requests and CSP violations."""

    def __init__(self, page: Any, url: str) -> None:
        self.page = page
        self.url = url
        self.faults: list[str] = []
        self.clicks = 0
        self._unanswered: set[Any] = set()
        self._requests = 0
        page.set_default_timeout(PATIENCE_MS)
        page.on("pageerror", lambda error: self.faults.append(f"error: {error}"))
        page.on("dialog", lambda dialog: self.faults.append(f"dialog: {dialog.message}"))
        page.on("request", self._look)
        page.on("response", lambda response: self._ended(response.request))
        page.on("requestfailed", self._ended)
        page.on("console", self._hear)

    def _look(self, request: Any) -> None:
        self._requests += 1
        self._unanswered.add(request)
        if not request.url.startswith((self.url, "blob:")):
            self.faults.append(f"request to {request.url}")

    def _ended(self, request: Any) -> None:
        self._unanswered.discard(request)

    def _hear(self, message: Any) -> None:
        if "Content Security Policy" in message.text or "TrustedHTML" in message.text:
            self.faults.append(f"the policy had to stop something: {message.text}")

    async def open(self, place: str = "", key: str = "") -> None:
        """Opens a screen. With `key`, the page is loaded anew and uses that API key."""
        if key:
            await self.page.goto(f"{self.url}/dashboard/icon.svg")
            await self.page.evaluate("key => sessionStorage.setItem('key', key)", key)
        await self.page.goto(f"{self.url}/{place}")
        await self.page.wait_for_selector("nav [aria-current]")

    async def click(self, name: str, role: str = "button") -> None:
        """Clicks the first element with this name that no dialog covers.

        A dialog is rendered after the click that opens it, and shown a frame later. Until then,
        the name could match an element behind it. So this waits for the rendering, and counts a
        dialog from the moment that it is in the document."""
        self.clicks += 1
        await self.page.evaluate("new Promise((rendered) => setTimeout(rendered))")
        reachable = self.page.locator("dialog *, body:not(:has(dialog)) *")
        await self.page.get_by_role(role, name=name).and_(reachable).first.click()

    async def fill(self, texts: dict[str, str]) -> None:
        """Fills in the fields of the open dialog, by name."""
        for name, text in texts.items():
            await overwrite(self.page.locator(f"dialog [name={name}]"), text)

    async def download(self, name: str) -> str:
        """Clicks a button, and returns the text of the file that the browser saves."""
        if not IS_FIREFOX:
            async with self.page.expect_download() as saved:
                await self.click(name)
            return Path(await (await saved.value).path()).read_text()
        folder = Path(FIREFOX_DOWNLOADS.name)  # Firefox does not report the download of a blob.
        await self.click(name)
        await self.until(lambda: [each.stat().st_size > 0 for each in folder.iterdir()] == [True])
        (file,) = folder.iterdir()
        text = file.read_text()
        file.unlink()
        return text

    async def sees(self, text: str) -> None:
        await self.page.get_by_text(text).first.wait_for()

    async def closes_dialog(self) -> None:
        """Waits until the dialog has closed, which it does when its request has succeeded."""
        await self.page.locator("dialog").wait_for(state="detached")

    async def settles(self) -> None:
        """Waits until the page has rendered, and all the requests that it sent have responses."""
        before = None
        while self._unanswered or before != self._requests:
            before = self._requests
            for _ in range(2):  # A component sends its requests a frame after it is rendered.
                await self.page.evaluate(NEXT_FRAME)

    async def until(self, condition: Callable[[], object]) -> None:
        """Waits for a condition outside the page."""
        async with asyncio.timeout(PATIENCE_MS / 1000):
            while not condition():  # noqa: ASYNC110
                await asyncio.sleep(0.02)

    async def refreshes_until(self, text: str) -> None:
        """Like `sees`, for data that the page polls only every few seconds."""
        while not await self.page.get_by_text(text).first.is_visible():
            await self.page.evaluate('document.dispatchEvent(new Event("look"))')
            with suppress(playwright.TimeoutError):
                await self.page.get_by_text(text).first.wait_for(timeout=2_000)

    async def beside(self, url: str) -> Browsing:
        """Opens a second page on another node. Both pages share the list of faults."""
        other = Browsing(await self.page.context.new_page(), url)
        other.faults = self.faults
        await other.open()
        return other

    async def picture(self, name: str) -> None:
        if FOLDER:
            await self.page.wait_for_timeout(SETTLES_MS)
            session = await self.page.context.new_cdp_session(self.page)
            shot = await session.send("Page.captureScreenshot", {"format": "webp", "quality": 85})
            Path(FOLDER, f"{name}.webp").write_bytes(b64decode(shot["data"]))


@asynccontextmanager
async def chromium() -> AsyncIterator[Any]:
    """Yields the browser that this event loop already has, or else a new one."""
    loop = asyncio.get_running_loop()
    if loop in _browsers:
        yield _browsers[loop]
        return
    flags = ["--no-sandbox", "--disable-gpu", ALONE, f"--disable-features={','.join(UNUSED)}"]
    async with playwright.async_playwright() as driver:
        if IS_FIREFOX:  # This channel drives an unpatched Firefox, over WebDriver BiDi.
            _browsers[loop] = await driver.firefox.launch(
                channel="moz-firefox",
                executable_path=FIREFOX,
                firefox_user_prefs=FIREFOX_ALONE,
                downloads_path=FIREFOX_DOWNLOADS.name,
            )
        else:
            _browsers[loop] = await driver.chromium.launch(executable_path=CHROMIUM, args=flags)
        try:
            yield _browsers[loop]
        finally:
            await _browsers.pop(loop).close()


@asynccontextmanager
async def browsing(url: str, **options: Any) -> AsyncIterator[Browsing]:
    """Yields a page with empty storage and caches. Fails at the end if the page had an error."""
    given = {"viewport": {"width": 1200, "height": 720}, "color_scheme": "light", **options}
    async with chromium() as browser, await browser.new_context(**given) as context:
        found = Browsing(await context.new_page(), url)
        yield found
    assert found.faults == []
