"""Runs a program's `write`, prints its facts as one line of JSON, and waits to be killed."""

import asyncio
import importlib
import json
import os
import sys
import traceback
from contextlib import AsyncExitStack
from pathlib import Path

import quorate

from . import Ledger


async def main(program: str, level: int) -> None:
    assert Path(quorate.__file__).is_relative_to(Path.cwd()), "this is not the release's SDK"
    ledger = Ledger(hangs=True)
    stack = AsyncExitStack()  # It is never closed, because the worker would wait for its jobs.
    try:
        module = importlib.import_module(f"{__package__}.{program}")
        facts = await module.write(stack, ledger, level)
    except Exception:
        traceback.print_exc()
        os._exit(1)
    print(json.dumps({**facts, "effects": ledger.effects}), flush=True)
    await asyncio.Event().wait()


asyncio.run(main(sys.argv[1], int(sys.argv[2])))
