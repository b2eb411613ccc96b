"""Compiles `recorder.c` with the local C compiler, and caches the result by source hash."""

import hashlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

SOURCE = Path(__file__).with_name("recorder.c")
COMPILERS = ("cc", "gcc", "clang")
FLAGS = ("-O2", "-std=gnu11", "-shared", "-fPIC", "-Wall", "-Wextra", "-Werror")


class NoRecorderError(Exception):
    """File operations cannot be recorded on this machine. The message says why."""


def recorder() -> Path:
    """Returns the path of the library to preload. May raise NoRecorderError."""
    if os.uname().sysname != "Linux":
        raise NoRecorderError("file operations are recorded on Linux only")
    source = SOURCE.read_bytes()
    cache = Path(tempfile.gettempdir()) / f"quorate-recorder-{os.getuid()}"
    cache.mkdir(mode=0o700, exist_ok=True)
    if cache.stat().st_uid != os.getuid():
        raise NoRecorderError(f"{cache} belongs to somebody else: remove it")
    library = cache / f"{hashlib.sha256(source).hexdigest()[:16]}.so"
    if not library.exists():
        _compile(library)
    return library


def _compile(library: Path) -> None:
    compiler = next(filter(None, map(shutil.which, COMPILERS)), None)
    if compiler is None:
        raise NoRecorderError(f"there is no C compiler ({', '.join(COMPILERS)})")
    part = library.with_suffix(f".{os.getpid()}")  # another process may compile it, too
    words = [compiler, *FLAGS, "-o", str(part), str(SOURCE)]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        raise NoRecorderError(f"{SOURCE.name} does not compile: {done.stderr.strip()[:2000]}")
    part.replace(library)
