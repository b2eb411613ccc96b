"""Goes through every action and every form of the dashboard, with the cases of
dashboard_actions.py. test_shared_parts.py checks that no action lacks a case."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Literal

import pytest
from browser import IN_SHARED_BROWSER, Browsing, browsing, expect
from dashboard_actions import CASES, LARGE, MARKUP, WITH_FORM, Scene, application, dashboard_routes
from dashboard_rivals import RIVALS

from chaos.live.processes import loopback_places
from cluster import Node, Settings
from cluster.actors.alerts import evaluator, question_notifier
from quorate import Client, Worker
from tests.outside.receivers import Hook, receiving

pytestmark = [
    pytest.mark.needs_program("chromium"),
    pytest.mark.timeout(900),
    *IN_SHARED_BROWSER,
]

Mishap = Literal[
    "none",
    "double click",
    "lost response",
    "new leader",
    "viewer",
    "slow network",
    "second operator",
]
MIXED = {"id": LARGE, "lowest": -(2**63), "price": 1.0, "none": None, "text": MARKUP}
# Reports the response to each request that changes something, and loses it if the test says so.
WATCH_WRITES = """
const send = window.fetch;
window.fetch = async (path, options) => {
  const response = await send(path, options);
  const isPreview = /"dry_run":true/.test(options.body) || /\\/(preview|diff|check)\\b/.test(path);
  if (options.method === "GET" || isPreview) return response;
  const key = options.headers["Idempotency-Key"];
  if (await window.noteWrite(key, response.status)) throw new TypeError("the response is lost");
  return response;
};
"""
DELAY_REQUESTS = """
const sendAtOnce = window.fetch;
window.fetch = async (path, options) => {
  await new Promise((resolve) => setTimeout(resolve, 100));
  return sendAtOnce(path, options);
};
"""


class RightlyRefusedError(Exception):
    """Ends a case, because its action has rightly not been offered, or not been applied."""


class User:
    """Performs the actions of the cases in one page, each with the same mishap."""

    scene: Scene  # of the current case

    def __init__(self, at: Browsing, client: Client, mishap: Mishap) -> None:
        self.at = at
        self.client = client
        self.mishap = mishap
        self.route = ""
        self.keys: list[str] = []  # the idempotency key of each request of the current action

    async def note_write(self, key: str, status: int) -> bool:
        """Returns whether the page loses this response."""
        is_first = not self.keys
        if status != 503:
            self.keys.append(key)
        if not (is_first and self.keys and self.mishap in ("lost response", "new leader")):
            return False
        if self.mishap == "new leader":
            await self.client.transfer_leadership()
        return True

    async def perform(
        self, place: str, fields: dict[str, str] | None = None, *, row: str = "", text: str = ""
    ) -> None:
        page = self.at.page
        self.keys = []
        await page.goto(f"{self.at.url}/{place}")
        await page.evaluate('document.dispatchEvent(new Event("look"))')
        if self.mishap == "viewer":
            await self.finds_nothing_to_press()
        around = page.locator("tr, li, p", has_text=row) if row else page
        buttons = around.locator(f'[data-route="{dashboard_routes()[self.route]}"]', has_text=text)
        button = buttons.last
        await button.wait_for()
        is_in_form = await button.get_attribute("type") == "submit"
        opens_dialog = await button.get_attribute("aria-haspopup") == "dialog"
        if opens_dialog:
            await button.click()
            button = page.locator("dialog [type=submit]")
            await button.wait_for()
        if is_in_form or opens_dialog:
            await self.fill(button.locator("xpath=ancestor::form"), fields or {})
        if self.mishap == "second operator":
            await self.loses_to_rival(button)
        await self.press(button, is_in_form=is_in_form or opens_dialog)
        assert len({*self.keys}) == 1 and self.keys[0], self.keys
        await self.reads_outcome()

    async def finds_nothing_to_press(self) -> None:
        await expect(self.at.page.get_by_label("Signed in as")).to_contain_text("viewer")
        await self.at.settles()
        assert await self.at.page.locator("[data-route]:enabled").count() == 0
        raise RightlyRefusedError

    async def loses_to_rival(self, button: Any) -> None:
        await expect(button).to_be_enabled()
        path = await RIVALS[self.route](self.scene)
        written = await self.scene.get(path)
        await button.click()
        refusal = self.at.page.locator("dialog [role=alert], dialog > [role=status]")
        await expect(refusal).to_contain_text(re.compile("changed|already exists|Somebody"))
        assert await self.scene.get(path) == written
        raise RightlyRefusedError

    async def fill(self, form: Any, fields: dict[str, str]) -> None:
        for name, text in fields.items():
            await form.locator(f'[name="{name}"]').fill(text)
        assert await form.locator(":is(input, select, textarea):not([data-pointer])").count() == 0
        assert bool(await form.locator("[data-pointer]").count()) == (self.route in WITH_FORM)
        for area in await form.locator("textarea:visible").all():
            assert await area.get_attribute("name") in fields, "the case leaves a field empty"

    async def press(self, button: Any, *, is_in_form: bool) -> None:
        mouse = self.at.page.mouse
        await (button.dblclick() if self.mishap == "double click" else button.click())
        if self.mishap == "slow network":
            await self.at.page.keyboard.press("Enter")  # The user is impatient.
        await self.at.until(lambda: self.keys)
        await expect(self.at.page.locator("button[aria-busy=true]")).to_have_count(0)
        if self.mishap == "double click" and not is_in_form:
            # With a fast cluster, the second click comes after the response.
            await mouse.down(click_count=2)
            await mouse.up(click_count=2)
            await self.at.settles()

    async def reads_outcome(self) -> None:
        page = self.at.page
        told = page.locator(":is(.notices, dialog, .answer) :is([role=status], [role=alert])")
        await told.filter(has_text=re.compile(r"\w")).first.wait_for()
        for error in await page.locator(":is(.notices, dialog, form) [role=alert]").all():
            assert "may already have made the change" in await error.inner_text()
            assert self.mishap in ("lost response", "new leader")

    async def tidies_up(self) -> None:
        await self.at.page.evaluate("""() => {
          for (const dialog of document.querySelectorAll("dialog")) dialog.close();
          for (const button of document.querySelectorAll(".notice button")) button.click();
        }""")


@asynccontextmanager
async def three_nodes(folder: Path) -> AsyncIterator[list[str]]:
    places = loopback_places(3)
    peers = [place.raft for place in places]
    async with AsyncExitStack() as stack:
        nodes = []
        for number, place in enumerate(places):
            settings = Settings(
                http=place.http,
                listen=place.raft,
                peers=tuple(peers),
                data=folder / str(number),
                fsync=False,
                worker_ttl_seconds=600,
            )
            nodes.append(await stack.enter_async_context(Node(settings)))
        await asyncio.gather(*(node.ready() for node in nodes))
        yield [f"http://{place.http}" for place in places]


async def sweep(folder: Path, mishap: Mishap, routes: Iterable[str], values: list[Any]) -> None:
    hook = Hook()
    async with three_nodes(folder) as urls, receiving(hook=hook) as receiver:
        async with Client(urls) as anybody:
            await anybody.upgrade()
            key = (await anybody.access.init()).key
        app = application(urls[0], key)
        client = app.client
        async with Worker(app, grace=0), browsing(urls[0]) as at:
            user = User(at, client, mishap)
            await at.page.expose_function("noteWrite", user.note_write)
            await at.page.add_init_script(WATCH_WRITES)
            if mishap in ("slow network", "second operator"):
                await at.page.add_init_script(DELAY_REQUESTS)
            viewer = await client.access.create("ann", "viewer")
            await at.open(key=viewer.key if mishap == "viewer" else key)
            for number, value in enumerate(values):
                for route in routes:
                    user.route = route
                    name = f"{route.lower()}-{number}"
                    scene = Scene(client, name, value, hook, f"{receiver}hook", user.perform)
                    user.scene = scene
                    print(f"case {route} with {value!r}")  # The last line names a failed case.
                    with suppress(RightlyRefusedError):
                        await CASES[route](scene)
                    await user.tidies_up()
        await app.close()


@pytest.fixture(autouse=True)
def prompt_notifications(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluator, "CHECK_INTERVAL_S", 0.2)
    monkeypatch.setattr(question_notifier, "CHECK_INTERVAL_S", 0.2)


@pytest.mark.parametrize(
    "mishap",
    [
        "double click",
        pytest.param("lost response", marks=pytest.mark.in_ci),
        "new leader",
        "slow network",
    ],
)
async def test_every_action_takes_effect_once(tmp_path: Path, mishap: Mishap) -> None:
    routes = [*CASES]
    if mishap == "new leader":
        routes.remove("transferLeadership")  # It is a change of leader itself.
    await sweep(tmp_path, mishap, routes, [MIXED])


@pytest.mark.in_ci
async def test_no_action_overwrites_the_work_of_a_second_operator(tmp_path: Path) -> None:
    await sweep(tmp_path, "second operator", RIVALS, [MIXED])


@pytest.mark.in_ci
async def test_a_viewer_is_offered_no_action(tmp_path: Path) -> None:
    routes = [route for route in CASES if route != "answerByLink"]  # A link needs no key.
    await sweep(tmp_path, "viewer", routes, [MIXED])


@pytest.mark.in_ci
async def test_every_form_sends_exactly_what_was_typed(tmp_path: Path) -> None:
    await sweep(tmp_path, "none", [route for route in CASES if route in WITH_FORM], [MIXED, None])
