"""The web process. Browsers talk only to these routes, and never to the cluster."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID, uuid4

from fastapi import Body, Cookie, Depends, FastAPI, Header, HTTPException, Request, Response
from fastapi.responses import RedirectResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent
from fastapi.staticfiles import StaticFiles
from sqlalchemy import select

from quorate import Conflict, Gap, Handle, JobCancelled, JobFailed, Restart, Unavailable

from .agent import app, write_mail
from .database import Customer, Mail, Session, engine


@asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    yield
    await app.close()
    await engine.dispose()


api = FastAPI(lifespan=lifespan)


@api.exception_handler(Unavailable)
@api.exception_handler(TimeoutError)
async def try_again(request: Request, error: Exception) -> Response:
    return Response(status_code=503)


@api.get("/sign-in")
async def sign_in(token: str) -> Response:
    """Replace this route and `signed_in` with your own authentication."""
    response = RedirectResponse("/")
    response.set_cookie("token", token, httponly=True, samesite="strict")
    return response


async def signed_in(token: Annotated[str, Cookie()] = "") -> Customer:
    async with Session() as session:
        customer = await session.scalar(select(Customer).filter_by(token=token))
    if customer is None:
        raise HTTPException(401, "sign in first")
    return customer


SignedIn = Annotated[Customer, Depends(signed_in)]


async def own_mail(mail_id: UUID, customer: SignedIn) -> Mail:
    """The service's API key can read and approve every job, so this check protects customers."""
    async with Session() as session:
        mail = await session.get(Mail, mail_id)
    if mail is None or mail.customer != customer.name:
        raise HTTPException(404, "no such mail")
    return mail


OwnMail = Annotated[Mail, Depends(own_mail)]


async def find_job(mail: Mail) -> Handle[str]:
    """Waits until the relay has moved the job from the outbox to the cluster."""
    async with asyncio.timeout(10):
        while True:
            page = await app.client.jobs.list(name=write_mail.name, key=str(mail.id))
            if page.items:
                return app.handle(page.items[0].id)
            await asyncio.sleep(0.1)


@api.post("/mails", status_code=202)
async def create(
    topic: Annotated[str, Body(embed=True, max_length=500)], customer: SignedIn
) -> dict[str, UUID]:
    mail = Mail(id=uuid4(), customer=customer.name)
    async with Session.begin() as session:  # The row and the job commit together.
        session.add(mail)
        await write_mail.submit(
            mail.id, customer.name, customer.plan, topic, outbox=session, key=str(mail.id)
        )
    return {"id": mail.id}


@api.get("/mails/{mail_id}")
async def read(mail: OwnMail) -> dict[str, Any]:
    job = await find_job(mail)
    view = await job.job()
    questions = await app.client.questions.list(job_id=job.id)
    return {
        "outcome": (view.output or view.status) if view.finished else None,
        "needs_approval": bool(questions),
        "texts": {step: await job.state(step) for step in ("outline", "draft")},
    }


@api.get("/mails/{mail_id}/tokens", response_class=EventSourceResponse)
async def tokens(
    mail: OwnMail, last_event_id: Annotated[str | None, Header()] = None
) -> AsyncIterator[ServerSentEvent]:
    # When this response ends, the browser reconnects with the id of its last event.
    with suppress(Unavailable, TimeoutError, JobFailed, JobCancelled):
        job = await find_job(mail)
        try:
            stream = job.stream(after=last_event_id)
        except ValueError:  # The header is not a position.
            return
        async for piece in stream:
            if isinstance(piece, Restart):
                yield ServerSentEvent(event="restart", data=[piece.step], id=stream.position)
            elif not isinstance(piece, Gap):  # The published text will fill a gap.
                yield ServerSentEvent(event="token", data=[stream.step, piece], id=stream.position)


@api.post("/mails/{mail_id}/approval", status_code=204)
async def approve(mail: OwnMail, approved: Annotated[bool, Body(embed=True)]) -> None:
    job = await find_job(mail)
    for question in await app.client.questions.list(job_id=job.id):
        with suppress(Conflict):  # Another request has just answered.
            await app.client.questions.answer(question.id, approved, name=mail.customer)
            return
    raise HTTPException(409, "this mail does not wait for an approval")


api.mount("/", StaticFiles(directory=Path(__file__).parent / "static", html=True))
