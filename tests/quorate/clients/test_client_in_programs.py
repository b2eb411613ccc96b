"""The blocking client in new processes: threads, forks, uWSGI, gevent and exit."""

import subprocess
import sys
import urllib.request
from pathlib import Path
from socket import create_server

import pytest

from tests import nightly
from tests.quorate.clients.client_runs import needs, run

pytestmark = pytest.mark.real


FIRST_CALLS = """
import sys, threading
from quorate import Scheduler, SyncClient

sys.setswitchinterval(1e-5)
client, app, together = SyncClient(), Scheduler(name="shop"), threading.Barrier(8, timeout=60)

def call(number):
    together.wait()
    job = client.submit("echo", number, queue="cold")
    together.wait()
    assert job.job().payload == number
    job.cancel()
    assert job.wait().status == "cancelled"
    for resource in ("workflows", "schedules", "locks"):
        together.wait()
        getattr(client, resource).list()
    with app.lock(job.id):
        assert list(job.events())

for number in range(8):
    threading.Thread(target=call, args=(number,)).start()
"""


@pytest.mark.counts_work
@pytest.mark.parametrize("_process", range(nightly.size(2, 1000)))
def test_threads_of_a_cold_process_make_their_first_calls_together(
    quorate_node: str, _process: int
) -> None:
    run(FIRST_CALLS, quorate_node)


PAUSED = """
import os, signal, threading

entered, resume = threading.Event(), threading.Event()

def pause():
    entered.set()
    resume.wait()
    return int

def in_child(call):
    os.register_at_fork(before=resume.set)
    if (pid := os.fork()) == 0:
        signal.alarm(60)
        call()
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0
"""
HALF_PREPARED = """
import msgspec
from quorate.clients.response_types import read

class Inner(msgspec.Struct):
    number: "pause()"

class Outer(msgspec.Struct):
    inner: Inner

def decode():
    assert read(b'{"inner": {"number": 1}}', Outer) == Outer(Inner(1))

threading.Thread(target=decode).start()
entered.wait()
threading.Thread(target=decode).start()
in_child(decode)
"""
HALF_IMPORTED = """
from quorate import SyncClient

client = SyncClient()

def pause_in_module(frame, event, _):
    if frame.f_code.co_filename.endswith("resources/locks.py"):
        pause()
        __import__("logging").getLogger("as many modules do")

threading.settrace(pause_in_module)
threading.Thread(target=lambda: client.locks).start()
entered.wait()
in_child(lambda: client.locks.list())
"""
LOCKS_HELD = """
from quorate import Scheduler

app = Scheduler(name="shop")
job = app.submit_sync("echo", queue="cold")
job.cancel()
list(job.events())
client, runner = app.sync_parts()

def hold():
    with app._sync_lock(), runner._lock(), client.transport._connections_by_loop._lock():
        entered.set()
        forked.wait()

forked = threading.Event()
threading.Thread(target=hold).start()
entered.wait()
try:
    in_child(lambda: (list(job.events()), app.submit_sync("echo", queue="cold").cancel()))
finally:
    forked.set()
"""


@pytest.mark.parametrize(
    "program", [HALF_PREPARED, HALF_IMPORTED, LOCKS_HELD], ids=["decoder", "import", "locks"]
)
def test_a_fork_while_another_thread_is_inside_the_client(quorate_node: str, program: str) -> None:
    run(PAUSED + program, quorate_node)


GEVENT_PATCH = "from gevent import monkey; monkey.patch_all()"


@pytest.mark.parametrize("earlier_uses", [0, 1])
@pytest.mark.parametrize(
    "start", ["", pytest.param(GEVENT_PATCH, marks=needs("gevent"))], ids=["threads", "gevent"]
)
def test_an_exit_handler_can_use_the_client(
    quorate_node: str, start: str, earlier_uses: int
) -> None:
    program = """
import atexit

@atexit.register
def use():
    job = client.submit("echo", queue="cold")
    job.cancel()
    print(list(job.events())[-1].kind)

from quorate import SyncClient
client = SyncClient()
"""
    by_name = quorate_node.replace("127.0.0.1", "localhost")
    output = run(start + program + "use()" * earlier_uses, by_name)
    assert output.split() == ["end"] * (earlier_uses + 1)


def test_a_thread_can_resolve_a_host_name_after_the_main_thread_has_ended() -> None:
    program = """
import threading
from quorate import Scheduler

_, runner = Scheduler(name="shop").sync_parts()

def use():
    threading.main_thread().join()
    print(bool(runner.run(loop.getaddrinfo("localhost", 80))))

loop = runner.loop
threading.Thread(target=use).start()
"""
    assert run(program) == "True"


@needs("gevent")
def test_locks_and_streams_in_a_gevent_script(quorate_node: str) -> None:
    program = """
from gevent import monkey
monkey.patch_all()
import gevent
from quorate import Scheduler

app = Scheduler(name="shop")

def use():
    with app.lock("greenlets") as lock:
        job = app.submit_sync("echo", queue="cold")
        gevent.spawn(job.cancel)
        assert list(job.events())
        return lock.fence

print(len({use(), *(each.get() for each in [gevent.spawn(use) for _ in range(5)])}))
app.use_nodes(app.nodes)
with app.lock("greenlets"):
    pass
"""
    assert run(program, quorate_node.replace("127.0.0.1", "localhost")) == "6"


GEVENT_RUNNER = """
from gevent import monkey
monkey.patch_all()
import asyncio, os, sys, threading, gevent
from quorate import Scheduler

_, runner = Scheduler(name="shop").sync_parts()
"""


@needs("gevent")
def test_the_loop_thread_shares_no_gevent_lock_with_its_callers() -> None:
    """Such a lock can lose a wakeup between threads, and the caller then waits for ever."""
    program = """
import collections, gevent.thread
users, thread_id = collections.defaultdict(set), monkey.get_original("_thread", "get_ident")

def acquire(lock, *args, original=gevent.thread.LockType.acquire, **kwargs):
    users[lock].add(thread_id())
    return original(lock, *args, **kwargs)

async def fail():
    raise KeyError

def wait():
    try:
        runner.run(asyncio.Event().wait())
    except Exception as error:
        return type(error).__name__

runner.loop
gevent.thread.LockType.acquire = acquire
waiting = gevent.spawn(wait)
gevent.sleep(0)
print(runner.run(asyncio.sleep(0, "result")))
try:
    runner.run(fail())
except KeyError:
    runner.stop()
print(waiting.get(), sum(len(threads) > 1 for threads in users.values()))
"""
    assert run(GEVENT_RUNNER + program).split() == ["result", "ClosedMeanwhile", "0"]


@needs("gevent")
def test_the_end_of_a_name_lookup_wakes_an_idle_loop() -> None:
    program = """
async def look_up():
    return await asyncio.get_running_loop().getaddrinfo("localhost", 80)

with gevent.Timeout(30):
    print(all(runner.run(look_up()) for _ in range(5)))
"""
    assert run(GEVENT_RUNNER + program) == "True"


@needs("gevent")
def test_a_closed_client_keeps_no_file_descriptors_under_gevent() -> None:
    program = """
def descriptors_after_one_client():
    _, runner = Scheduler(name="shop").sync_parts()
    runner.run(asyncio.wait_for(runner.loop.getaddrinfo("localhost", 80), 30))
    runner.stop()
    return len(os.listdir("/dev/fd"))

print(len({descriptors_after_one_client() for _ in range(5)}))
"""
    assert run(GEVENT_RUNNER + program) == "1"


@pytest.mark.parametrize(
    "start", ["", pytest.param(GEVENT_PATCH, marks=needs("gevent"))], ids=["threads", "gevent"]
)
def test_a_finalizer_that_needs_the_loop_does_not_block_the_exit(
    quorate_node: str, start: str
) -> None:
    program = """
import asyncio, os
from quorate import Scheduler
from quorate.errors import ClientClosed

def suspended(app, write=os.write, work=asyncio.sleep, closed=ClientClosed):
    _, runner = app.sync_parts()
    try:
        with app.lock(f"suspended-{os.getpid()}"):
            yield
    finally:
        try:
            runner.run(work(0))
        except closed:
            runner.stop()
            write(1, b"closed")

generator = suspended(Scheduler(name="shop"))
next(generator)
"""
    assert run(start + program, quorate_node) == "closed"


@needs("gevent")
@pytest.mark.parametrize("first_use", ["runner.loop", ""], ids=["before exit", "in exit handler"])
def test_the_loop_thread_is_outside_greenlets_when_the_interpreter_ends(first_use: str) -> None:
    """A thread that Python kills inside a greenlet corrupts the heap."""
    late_handler = """
import atexit
atexit.register(lambda: print(runner.run(start_spinning()), flush=True))
"""
    program = """
class Witness:
    is_inside = False
    def __del__(self, write=os.write):
        write(1, b"inside" if self.is_inside else b"outside")

def spin():
    while True:
        sys.witness.is_inside = True
        monkey.get_original("time", "sleep")(0.01)
        sys.witness.is_inside = False
        gevent.sleep(0)

async def start_spinning():
    gevent.spawn(spin)
    return "usable"

sys.witness = Witness()
"""
    assert run(late_handler + GEVENT_RUNNER + program + first_use).split() == ["usable", "outside"]


@needs("pyuwsgi")
def test_a_client_from_the_master_works_in_uwsgi_workers(quorate_node: str, tmp_path: Path) -> None:
    (tmp_path / "web.py").write_text(f"""
from quorate import SyncClient
client = SyncClient({quorate_node!r}, retry_seconds=30)

def application(environ, start):
    job = client.submit("echo", queue="cold")
    job.cancel()
    start("200 OK", [])
    return [list(job.events())[-1].kind.encode()]
""", encoding="utf-8")  # fmt: skip
    with create_server(("127.0.0.1", 0)) as listener:
        command = [
            *(sys.executable, "-c", "import pyuwsgi; pyuwsgi.run()", "--master", "--die-on-term"),
            *("--processes", "2", "--http-socket", f"fd://{listener.fileno()}"),
            *("--wsgi-file", str(tmp_path / "web.py")),
        ]
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with subprocess.Popen(command, pass_fds=[listener.fileno()]) as server:
            try:
                for _ in range(4):
                    with urllib.request.urlopen(url, timeout=60) as response:
                        assert response.read() == b"end"
            finally:
                server.terminate()


def test_a_shared_lock_object_excludes_processes_threads_and_tasks(quorate_node: str) -> None:
    program = """
import asyncio, os, sys
from concurrent.futures import ThreadPoolExecutor
from quorate import Scheduler
from quorate.errors import Conflict

app = Scheduler(name="shop")
lock = app.lock("shared-object", wait=0)

def is_free():
    try:
        with lock:
            return True
    except Conflict:
        return False

with lock:
    if os.fork() == 0:
        sys.exit(is_free())
    assert os.wait()[1] == 0
    with lock:
        pass
    assert not ThreadPoolExecutor().submit(is_free).result()

ThreadPoolExecutor().submit(lock.__enter__).result()
lock.__exit__(None, None, None)
assert is_free()

async def main():
    async with lock:
        (second,) = await asyncio.gather(lock.__aenter__(), return_exceptions=True)
        assert isinstance(second, Conflict)
    await app.close()

asyncio.run(main())
"""
    run(program, quorate_node)


@needs("gevent")
def test_a_gevent_timeout_reaches_the_caller(quorate_node: str) -> None:
    program = """
from gevent import monkey
monkey.patch_all()
import gevent, socket
from quorate import SyncClient
from quorate.errors import Unavailable

job = SyncClient().submit("echo", queue="cold")
for mine in (TimeoutError(), TimeoutError("timed out"), ConnectionError(), ValueError()):
    try:
        with gevent.Timeout(0.1, mine):
            job.result(timeout=20)
    except Exception as error:
        assert error is mine, error
job.cancel()

silent = socket.create_server(("127.0.0.1", 0))
client = SyncClient(f"127.0.0.1:{silent.getsockname()[1]}", retry_seconds=0, follow_members=False)
try:
    client.transport.request("GET", "/v1/cluster", answer_seconds=0.1)
except Unavailable:
    print("the timeout of a socket is an outage")
"""
    assert run(program, quorate_node)
