"""Playwright starts a driver on a pipe, and the driver starts Chromium."""

import os
import shutil
from pathlib import Path

from playwright.async_api import async_playwright
from playwright.sync_api import sync_playwright

from ..declaration import sample

INVOICE = f"{os.environ['SAMPLE_HTTP']}/invoice"
BROWSER = {
    "executable_path": shutil.which("chromium"),
    "args": ["--disable-gpu", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
}


@sample(timeout=120)
def click_and_print(folder: str) -> bool:
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(**BROWSER).new_page()
        page.goto(INVOICE)
        page.click("button")
        Path(folder, "button.txt").write_text(page.inner_text("button"))
        return page.pdf().startswith(b"%PDF")


@sample(timeout=120)
async def read_title(folder: str) -> str:
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(**BROWSER)
        page = await browser.new_page()
        await page.goto(INVOICE)
        title = await page.title()
        await browser.close()
    return title
