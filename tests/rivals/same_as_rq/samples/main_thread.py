"""Code that expects to own its process: signals, the default event loop and the environment."""

import asyncio
import os
import signal

from ..declaration import sample


@sample(differs={"threads": "`signal.signal` raises `ValueError`"})
def install_a_signal_handler(folder: str) -> str:
    previous = signal.signal(signal.SIGVTALRM, signal.default_int_handler)
    signal.signal(signal.SIGVTALRM, previous)
    return "the handler was installed"


@sample(differs={"threads": "A plain function has no default event loop"})
def use_the_default_event_loop(folder: str) -> str:
    return asyncio.get_event_loop().run_until_complete(asyncio.sleep(0, "slept"))


@sample(
    overlaps=False,
    differs=dict.fromkeys(("direct", "threads", "processes"), "`os.environ` reaches later jobs"),
)
def set_an_environment_variable(folder: str) -> str | None:
    before = os.environ.get("SHOP_TENANT")
    os.environ["SHOP_TENANT"] = "tea"
    return before
