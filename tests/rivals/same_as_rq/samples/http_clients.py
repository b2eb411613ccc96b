"""requests, httpx and tenacity against a local server."""

import asyncio
import os
import socket
from concurrent.futures import ThreadPoolExecutor

import httpx
import requests
import tenacity

from ..declaration import sample

SITE = os.environ["SAMPLE_HTTP"]
SESSION = requests.Session()
SESSION.headers["X-Shop"] = "tea"
DOWNLOADS = ThreadPoolExecutor(2)
socket.setdefaulttimeout(30)


def post(folder: str, status: int, body: object) -> requests.Response:
    response = SESSION.post(f"{SITE}/hooks/{status}", params={"folder": folder}, json=body)
    response.raise_for_status()
    return response


def count_lines(url: str) -> int:
    with SESSION.get(url, stream=True) as response:
        return sum(1 for _ in response.iter_lines())


@sample(args=({"order": 7, "note": "größer", "items": [1, 2.0, None]},))
def send_webhook(folder, event):
    return post(folder, 200, event).json()


@sample(raises="HTTPError")
@tenacity.retry(stop=tenacity.stop_after_attempt(3), reraise=True)
def give_up_after_three_tries(folder: str) -> None:
    post(folder, 503, "ping")


@sample()
def download_in_the_module_s_pool(folder: str) -> list[int]:
    return list(DOWNLOADS.map(count_lines, [f"{SITE}/export"] * 3))


@sample()
def run_an_event_loop(folder: str) -> list[int]:
    async def fetch() -> list[int]:
        async with httpx.AsyncClient(base_url=SITE, timeout=30) as client:
            responses = await asyncio.gather(client.get("/invoice"), client.get("/missing"))
        return [response.status_code for response in responses]

    return asyncio.run(fetch())
