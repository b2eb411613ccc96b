"""What a Celery worker needs from the blocking client after eventlet has patched its process."""

import subprocess
import sys
from importlib.util import find_spec

import pytest

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(find_spec("eventlet") is None, reason="needs eventlet"),
]

ONE_LOOP = """
import asyncio
from quorate.clients.sync import LoopThread

thread = LoopThread(lambda: asyncio.sleep(0))
users = [eventlet.spawn(lambda: thread.loop) for _ in range(2)]
assert len({user.wait() for user in users}) == 1
assert thread.run(asyncio.sleep(0, 42)) == 42
"""
CLOSE_DURING_CALL = """
from quorate import QuorateError, SyncClient

server = eventlet.listen(("127.0.0.1", 0))
client = SyncClient(f"127.0.0.1:{server.getsockname()[1]}")
call = eventlet.spawn(client.jobs.get, "1")
peer, _ = server.accept()
peer.recv(1)
client.close()
try:
    call.wait()
except QuorateError as error:
    assert "closed" in str(error), error
"""


@pytest.mark.in_ci
@pytest.mark.parametrize("script", [ONE_LOOP, CLOSE_DURING_CALL], ids=["one loop", "close"])
def test_the_client_works_in_green_threads(script: str) -> None:
    code = f"import eventlet\neventlet.monkey_patch()\n{script}"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
