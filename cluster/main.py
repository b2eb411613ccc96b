"""The command line of a node: settings, logging, signals, exit codes.

Exit codes: 0 stopped as asked, 1 could not start, 2 bad settings, 70 broken disk or invariant
(docs/reference/operate.md has them all).
"""

import asyncio
import contextlib
import gc
import logging
import os
import signal
import sys
from collections.abc import Mapping, Sequence

if __name__ == "__main__":
    gc.disable()  # Imports create almost no garbage, but would cause a hundred collections.

lazy import uvloop

from cluster.actors.settings_reloader import SettingsReloader
from cluster.consensus.public_types import exit_process
from cluster.history import HistoryError
from cluster.node import Node
from cluster.settings import Settings, SettingsError, mask_url_credentials
from cluster.startup.hangup_signal import handle_hangup
from cluster.startup.preflight import NodeStartError
from cluster.vitals.file_descriptors import raise_limit, shortage_warning
from cluster.vitals.malloc_tuning import share_one_heap

# The garbage collector does not track rows, and the hot path creates no cycles, so collections are
# rare. Objects from start-up are frozen out of later collections. The first two generations are
# kept small, because a collection blocks the event loop for at least 0.1 microseconds per object.
GC_THRESHOLDS = (5_000, 4, 2_500)
# The GIL switch interval: how long another thread (usually the history writer) can delay each
# iteration of the event loop. Python's default is ten times as long.
GIL_SWITCH_INTERVAL_S = 0.0005

log = logging.getLogger("quorate")


class CredentialMaskingFormatter(logging.Formatter):
    """A log formatter that masks credentials in URLs, which libraries log unchanged."""

    def format(self, record: logging.LogRecord) -> str:
        return mask_url_credentials(super().format(record))


def main(argv: Sequence[str] | None = None) -> int:
    """Run a node until SIGTERM or SIGINT. Returns the exit code."""
    share_one_heap()
    if argv is None:
        argv = sys.argv[1:]
    try:
        settings = Settings.load(argv, os.environ)
    except SettingsError as error:
        print(f"quorate: {error}", file=sys.stderr)
        return 2
    handler = logging.StreamHandler()
    handler.setFormatter(
        CredentialMaskingFormatter(
            f"%(asctime)s %(levelname)s %(name)s [{settings.name}] %(message)s"
        )
    )
    logging.basicConfig(level=settings.log_level.upper(), handlers=[handler])
    try:
        return _run(settings, argv)
    except KeyboardInterrupt:
        return 0


def _run(settings: Settings, argv: Sequence[str]) -> int:
    return uvloop.run(_serve(settings, argv))


async def _serve(settings: Settings, argv: Sequence[str]) -> int:
    for warning in settings.warnings():
        log.warning(warning)
    raise_limit()
    file_limit_warning = shortage_warning(settings.connections_expected)
    if file_limit_warning is not None:
        log.warning(file_limit_warning)
    node = Node(
        settings, on_stuck=exit_process, once_serving=_collect_and_freeze, on_fatal=exit_process
    )
    stop = asyncio.Event()
    sys.setswitchinterval(GIL_SWITCH_INTERVAL_S)
    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, stop.set)
    handle_hangup(attach_reloader(node, argv, os.environ).reload, stop.set)
    try:
        started = await _start(node, stop)
    except (NodeStartError, HistoryError) as error:
        print(f"quorate: {error}", file=sys.stderr)
        return 1
    if not started:
        return 0
    await stop.wait()
    log.info("stopping")
    await node.stop()
    return 0


def attach_reloader(
    node: Node, argv: Sequence[str], environ: Mapping[str, str]
) -> SettingsReloader:
    """Let a node that has not started yet reload the settings from its command line."""

    def apply(settings: Settings) -> None:
        node._apply_settings(settings)
        logging.getLogger().setLevel(settings.log_level.upper())

    node._reloader = SettingsReloader(node.settings, argv, environ, apply)
    return node._reloader


def _collect_and_freeze() -> None:
    gc.unfreeze()  # A node that has founded a new cell starts a second time.
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


async def _start(node: Node, stop: asyncio.Event) -> bool:
    """Start the node. Return False if a stop signal came first, which is likely while a joining
    node waits to be added to the cluster."""
    starting = asyncio.create_task(node.start())
    stopping = asyncio.create_task(stop.wait())
    await asyncio.wait([starting, stopping], return_when=asyncio.FIRST_COMPLETED)
    stopping.cancel()
    if starting.done():
        starting.result()
        return True
    log.info("this node is stopping before the start was complete")
    starting.cancel()
    with contextlib.suppress(asyncio.CancelledError, NodeStartError, HistoryError):
        await starting
        await node.stop()
    return False


if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    sys.exit(main())
