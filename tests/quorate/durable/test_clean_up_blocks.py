"""The analysis of compiled code finds the same clean-up on every version of Python."""

import inspect
import re
from typing import Any

import pytest

from quorate.application.durable.clean_up_blocks import _analyse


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


async def marked_groups(work: Any) -> None:
    try:
        await work()
    except* KeyError:
        await work()
    except* OSError as errors:
        await work(errors)  # protected
        raise
    except* ValueError, TypeError:
        await work()
    finally:
        try:
            await work()  # protected
        except* KeyError:
            await work()  # protected
        await work()  # protected
    try:
        await work()
    except* ValueError:
        try:
            await work()
        finally:
            await work()  # protected
        await work()
    await work()


@pytest.mark.parametrize("function", [marked, marked_groups])
def test_the_lines_of_running_clean_up_are_known(function: Any) -> None:
    lines, first = inspect.getsourcelines(function)
    calls = {number: line for number, line in enumerate(lines, first) if re.search(r"work\(", line)}
    found = _analyse(function.__code__, globals()).lines & calls.keys()
    assert found == {number for number, line in calls.items() if "protected" in line}
