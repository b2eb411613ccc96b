"""The analysis of compiled code finds the same clean-up on every version of Python."""

from __future__ import annotations

import asyncio
import inspect
import re
from contextlib import nullcontext, suppress
from typing import Any

import pytest
from code_forms import FORMS

from quorate.application.durable.clean_up_blocks import _analyse, may_clean_up

ERRORS = KeyError, OSError


async def marked(work: Any) -> None:
    try:
        while await work():
            await work()
    except KeyError:
        await work()
    except OSError as error:
        await work(error)  # protected
        raise ValueError(
            "on several lines",
        ) from None
    finally:
        async for _ in work():  # protected
            await work()  # protected
        try:
            await work()  # protected
        except KeyError:
            await work()  # protected
        await work()  # protected
    await work()


def test_the_lines_of_running_clean_up_are_known() -> None:
    lines, first = inspect.getsourcelines(marked)
    calls = {number: line for number, line in enumerate(lines, first) if re.search(r"work\(", line)}
    found = _analyse(marked.__code__, globals()).lines & calls.keys()
    assert found == {number for number, line in calls.items() if "protected" in line}


async def ordinary(body: Any, clean_up: Any) -> None:
    try:
        with nullcontext():
            async with asyncio.timeout(9), asyncio.Lock(), asyncio.TaskGroup():
                await body()
    except ERRORS:
        await clean_up()
    except (ValueError, asyncio.InvalidStateError):
        await clean_up()
        raise
    finally:
        str(body)


async def swallowed(body: Any, clean_up: Any) -> None:
    with suppress(asyncio.CancelledError):
        await body()
    await clean_up()


async def bare(body: Any, clean_up: Any) -> None:
    try:
        await body()
    except KeyError:
        return
    except:  # noqa: E722
        str(body)
    await clean_up()


@pytest.mark.parametrize("form", [ordinary, swallowed, bare, *FORMS["guard"].values()])
async def test_clean_up_of_every_form_is_found(form: Any) -> None:
    work = form(asyncio.Event().wait, lambda: asyncio.sleep(0))
    task = asyncio.create_task(work)
    await asyncio.sleep(0)
    assert may_clean_up(work) == (form is not ordinary)
    task.cancel()
    await asyncio.wait([task])


@pytest.mark.parametrize("form", FORMS["plain guard"].values())
def test_clean_up_of_a_plain_function_is_found(form: Any) -> None:
    assert _analyse(form.__code__, form.__globals__).has_clean_up
