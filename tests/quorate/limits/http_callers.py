"""Tasks that fetch a URL with each of the usual HTTP clients, and raise for an error status."""

import urllib.request

import aiohttp
import httpx
import requests

from quorate import Batch, Scheduler

app = Scheduler(name="shop")


@app.task()
def with_requests(url: str) -> None:
    with requests.Session() as session:
        session.trust_env = False
        session.get(url, timeout=30).raise_for_status()


@app.task()
async def with_httpx(url: str) -> None:
    async with httpx.AsyncClient(trust_env=False, timeout=30) as client:
        (await client.get(url)).raise_for_status()


@app.task()
async def with_aiohttp(url: str) -> None:
    async with aiohttp.ClientSession() as session, session.get(url) as response:
        response.raise_for_status()


def fetch(url: str) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        opener.open(url, timeout=30).close()
    except urllib.error.HTTPError as error:
        error.close()
        raise


@app.task()
def with_urllib(url: str) -> None:
    fetch(url)


@app.task(kind="process")
def in_a_process(url: str) -> None:
    fetch(url)


@app.task(batch=Batch(size=2, wait=0.01))
def in_a_batch(urls: list[str]) -> None:
    fetch(urls[0])
