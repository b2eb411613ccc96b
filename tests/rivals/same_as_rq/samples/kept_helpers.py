"""Programs that a module starts on first use and keeps, as ExifTool's and LaTeX's bindings do."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

import git
from playwright.sync_api import sync_playwright

from ..declaration import sample

SHOUT = "import sys\nfor line in sys.stdin: print(line.upper(), end='', flush=True)"
lock = threading.Lock()
drivers = []


@cache
def helper() -> subprocess.Popen[str]:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    return subprocess.Popen([sys.executable, "-c", SHOUT], text=True, **pipes)


def ask(text: str) -> str:
    with lock:
        print(text, file=helper().stdin, flush=True)
        return helper().stdout.readline()


@sample(raises="LookupError")
def fail_after_asking_a_helper(folder: str) -> None:
    own = helper.__wrapped__()  # A failed attempt ends the helpers that it has started.
    print("first", file=own.stdin, flush=True)
    Path(folder, "answer.txt").write_text(own.stdout.readline())
    raise LookupError


@sample()
def ask_a_helper(folder: str) -> str:
    return ask("second")


@sample(raises="KeyError")
def look_up_a_missing_file_in_a_commit(folder: str) -> str:
    repository = git.Repo.init(Path(folder, ".repository"))
    author = git.Actor("Ann", "ann@example.org")
    repository.index.commit("Empty", author=author, committer=author)
    Path(folder, "message.txt").write_text(repository.head.commit.message)
    return repository.head.commit.tree["missing"].name


@sample()
def follow_a_file_for_one_line(folder: str) -> str:
    log = Path(folder, "server.log")
    log.write_text("ready\n")
    command = ["timeout", "120", "tail", "-f", str(log)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True).stdout.readline()


@sample(overlaps=False)
def keep_the_driver_of_playwright(folder: str) -> str:
    def start() -> None:
        drivers.append(sync_playwright().start())

    with ThreadPoolExecutor(1) as pool:  # The driver occupies the event loop of its thread.
        pool.submit(start).result()
    return drivers[-1].chromium.name
