"""Tests following a job's logs and progress live, including reconnections."""

import asyncio

import pytest

from quorate import Context, NotFound, Scheduler, Worker
from quorate.clients.resources.job_progress_stream import _Deduplicator
from quorate.testing import local_node
from quorate.wire.parsing.log_tail_diff import appended_text


async def test_lines_and_progress_come_while_the_job_runs() -> None:
    go_on, seen = asyncio.Event(), []
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task(max_retries=1, retry={"strategy": "fixed", "base_seconds": 0.05})
        async def pack(ctx: Context) -> str:
            ctx.log("one\ntwo")
            ctx.progress(0.5, "half")
            await go_on.wait()
            ctx.log("three")
            if ctx.attempt == 1:
                raise ConnectionError("the door is locked")
            return "done"

        async with Worker(app):
            job = await pack.submit()
            async for event in job.events():
                seen.append(event)
                if event.kind == "log":
                    go_on.set()  # the first lines have come before the job's end
        with pytest.raises(NotFound):
            async for _ in app.handle("999").events():
                pass
        await app.close()
    lines = [(event.attempt, event.text) for event in seen if event.kind == "log"]
    assert lines[0] == (1, "one\ntwo")
    first = "\n".join(text for attempt, text in lines if attempt == 1)
    assert first.startswith("one\ntwo\nthree\n") and "the door is locked" in first
    assert "\n".join(text for attempt, text in lines if attempt == 2) == "one\ntwo\nthree"
    assert (seen[-1].kind, seen[-1].status, seen[-1].job.output) == ("end", "completed", "done")


def test_a_new_connection_repeats_nothing() -> None:
    told = _Deduplicator()

    def read(text: str) -> str | None:
        event = told.read("log", b'{"attempt":1,"text":"%b"}' % text.encode())
        return event and event.text

    assert [read("one"), read("two")] == ["one", "two"]
    told.reconnected()
    assert [read("one\\ntwo"), read("three")] == [None, "three"]
    told.reconnected()
    assert read("one\\ntwo\\nthree\\nfour") == "four"


def test_what_was_added_is_found_when_the_beginning_is_gone() -> None:
    before = "".join(f"line {number}\n" for number in range(1_000))
    assert appended_text(before, before[2_000:] + "new") == "new"
    assert appended_text("", "x") == appended_text("other", "x") == "x"
