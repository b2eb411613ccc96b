"""Tests the shop examples on a real node: photos resized in processes, and jobs in Django views."""

import asyncio
import importlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate import Scheduler, Worker
from quorate.testing import local_node

pytestmark = pytest.mark.real


EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.fixture(autouse=True)
def examples(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.syspath_prepend(EXAMPLES)
    yield
    for name in ("django_site", "photos"):
        sys.modules.pop(name, None)


async def test_photos_are_resized_in_processes(capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("PIL")
    photos = importlib.import_module("photos")
    async with local_node() as url:
        photos.app.use_nodes(url)
        await photos.main(count=2, width=160)
    told = capsys.readouterr().out
    assert "2 of 2 photos in 5 sizes" in told
    assert "10 files" in told


@pytest.mark.counts_work
async def test_code_without_an_event_loop_begins_workflows_and_many_jobs() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        order = app.workflow("order")

        @order.task()
        def charge(number: int) -> int:
            return number * 2

        @app.task()
        def mail(address: str) -> str:
            return address.upper()

        def view() -> list[object]:
            run = order.submit_sync(21, key="order-21")
            assert order.submit_sync(21, key="order-21").id == run.id
            line = app.chain(mail.job("eve"), app.group(mail, mail)).submit_sync()
            assert line.result("1min") == ["EVE", "EVE"]
            mails = mail.submit_many_sync(["ann", "bob"], tags=["news"])
            return [run.result("1min"), run.view().status, *(job.result("1min") for job in mails)]

        async with Worker(app):
            assert await asyncio.to_thread(view) == [42, "completed", "ANN", "BOB"]
        await app.close()


async def test_a_page_of_django_follows_and_cancels_a_job(
    site_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("django")
    monkeypatch.setenv("SITE_DATABASE", site_database)
    site = importlib.import_module("django_site")
    from django.test import Client  # type: ignore[import-not-found]
    from django.urls import clear_url_caches  # type: ignore[import-not-found]

    clear_url_caches()  # another test may have had this module, too

    def browse() -> list[tuple[str, dict[str, object]]]:
        browser, heard = Client(), []
        job = f"/jobs/{browser.post('/newsletters').json()['job']}"
        assert b"EventSource" in browser.get(f"{job}/page").content
        for text in browser.get(f"{job}/events").streaming_content:
            kind, data = text.decode().strip().split("\n")
            heard.append((kind.removeprefix("event: "), json.loads(data.removeprefix("data: "))))
            if heard[-1][0] == "log" and "mail 1 sent" in heard[-1][1]["text"]:
                assert browser.post(f"{job}/cancel").json() == {"status": "cancelled"}
        assert browser.post(f"{job}/cancel").status_code == 409
        assert browser.get("/jobs/00000000-0000-4000-8000-000000000999").status_code == 404
        return heard

    async with local_node() as url:
        site.app.use_nodes(url)
        async with Worker(site.app):
            heard = await asyncio.to_thread(browse)
        await site.app.close()
    kinds = [kind for kind, _ in heard]
    assert {"state", "progress", "log"} < {*kinds}
    assert heard[-1] == ("end", {"status": "cancelled", "text": ""})
