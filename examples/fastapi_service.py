"""FastAPI: an endpoint submits a job and answers at once, another one shows how far it is.

pip install fastapi uvicorn
cd examples && uvicorn fastapi_service:api --port 8090
quorate worker fastapi_service:app
curl -X POST localhost:8090/reports -H 'Content-Type: application/json' -d '{"year": 2026}'
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import fastapi
from pydantic import BaseModel

from quorate import Context, NotFound, Scheduler

app = Scheduler(name="reports")


class Report(BaseModel):
    year: int


@app.task(queue="reports", timeout="10m")
async def build(report: Report, ctx: Context) -> str:
    for month in range(12):
        ctx.progress(month / 12, f"month {month + 1}")
        await asyncio.sleep(0.1)
    return f"report-{report.year}.pdf"


@asynccontextmanager
async def lifespan(api: fastapi.FastAPI) -> AsyncIterator[None]:
    yield
    await app.close()


api = fastapi.FastAPI(lifespan=lifespan)


@api.post("/reports", status_code=202)
async def order(report: Report) -> dict[str, str]:
    job = await build.submit(report, key=f"report-{report.year}")
    return {"job": await job.public_id()}  # `job.id` is a number that anybody can guess.


@api.get("/reports/{public_id}")
async def look(public_id: str) -> dict[str, Any]:
    try:
        job = await app.handle(public_id=public_id).job()
    except NotFound as error:
        raise fastapi.HTTPException(404, "no such report") from error
    done = job.progress.fraction if job.progress else None
    return {"status": job.status, "done": done, "report": job.output}
