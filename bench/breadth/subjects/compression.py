"""Compressed submissions and compressed lists."""

import gzip
import json

from bench.breadth.application import double
from bench.breadth.interfaces import Http
from bench.breadth.workload import Interface, Run, expect, workload


@workload("compression.batch", "job", {10: 50, 2000: 2}, [Interface.HTTP])
async def compressed_batch(run: Run, http: Http) -> None:
    jobs = [{"name": "double", "payload": number} for number in range(run.size)]
    body = gzip.compress(json.dumps(jobs).encode())
    with run.timed(run.count * run.size):
        answers = [
            http.send("POST", "/v1/jobs/batch", body, {"Content-Encoding": "gzip"})
            for _ in range(run.count)
        ]
        await http.sdk.drain()
    expect([len(json.loads(answer)["ids"]) for answer in answers], [run.size] * run.count)


@workload("compression.list", "job", {100: 20, 500: 5}, [Interface.HTTP])
async def compressed_list(run: Run, http: Http) -> None:
    await http.sdk.submit_many(double, range(run.size), tags=[run.token])
    await http.sdk.drain()
    path = f"/v1/jobs?tag={run.token}&limit={run.size}"
    with run.timed(run.count * run.size):
        pages = [
            gzip.decompress(http.send("GET", path, headers={"Accept-Encoding": "gzip"}))
            for _ in range(run.count)
        ]
    expect([len(json.loads(page)["items"]) for page in pages], [run.size] * run.count)
