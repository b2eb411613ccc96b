"""Reports what the machine lacks for a peer, and installs the peer into its own environment.

System packages are named, but never installed. Each Python peer gets a virtual environment and the
JavaScript peers share one module folder, so they never conflict with Quorate's dependencies.
"""

import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

from bench.peers.catalogue import MODULES, Peer
from bench.peers.servers import RABBITMQ, REDIS_8, RESTATE, RESTATE_HOME, postgres_program

NODE_HINT = "node and npm (Debian: apt-get install nodejs npm)"
REDIS_HINT = "redis-server 6.2 or later (Debian: apt-get install redis-server)"
CONDA_HINT = "micromamba, to install {} from conda-forge"
RABBITMQ_HINT = "rabbitmq-server 3.10 or later (Debian: apt-get install rabbitmq-server)"
NATS_HINT = "nats-server (Debian: apt-get install nats-server)"
POSTGRES_HINT = "initdb and postgres 13 or later (Debian: apt-get install postgresql)"
RESTATE_PACKAGE = "@restatedev/restate-server@1.8.1"
# The servers that come from conda-forge: the program and its package.
CONDA = {"redis-8": (REDIS_8, "redis-server=8.8")}
_INSTALLED = "installed.txt"


def missing(peer: Peer) -> list[str]:
    """Return descriptions of the programs that the user must install for this peer."""
    lacks = []
    if peer.server == "redis" and shutil.which("redis-server") is None:
        lacks.append(REDIS_HINT)
    if peer.server in CONDA and _lacks_server(peer) and shutil.which("micromamba") is None:
        lacks.append(CONDA_HINT.format(CONDA[peer.server][1]))
    if peer.server == "rabbitmq" and not RABBITMQ.exists():
        lacks.append(RABBITMQ_HINT)
    if peer.is_quorate and "celery" in peer.worker and find_spec("celery") is None:
        lacks.append("Celery in this environment (pip install celery)")
    if peer.server == "nats" and shutil.which("nats-server") is None:
        lacks.append(NATS_HINT)
    if peer.server == "postgres" and None in (postgres_program("initdb"), _postgres()):
        lacks.append(POSTGRES_HINT)
    if peer.sync_delay_ms and shutil.which("cc") is None:
        lacks.append("a C compiler, for the slow disk (Debian: apt-get install gcc libc6-dev)")
    needs_npm = peer.is_node or peer.server == "restate"
    if needs_npm and (shutil.which("node") is None or shutil.which("npm") is None):
        lacks.append(NODE_HINT)
    return lacks


def _postgres() -> Path | None:
    return postgres_program("postgres")


def _lacks_server(peer: Peer) -> bool:
    """Whether the peer has a server that is installed with it, and that server is missing."""
    if peer.server in CONDA:
        return not CONDA[peer.server][0].exists()
    return peer.server == "restate" and not RESTATE.exists()


def is_installed(peer: Peer) -> bool:
    if _lacks_server(peer):
        return False
    return peer.environment is None or _mark(peer).read_text() == _wanted(peer)


def install(peer: Peer) -> None:
    """Install the pinned versions unless they are there already."""
    if is_installed(peer):
        return
    print(f"installing {' '.join(peer.packages)} ...", file=sys.stderr, flush=True)
    if peer.server in CONDA and _lacks_server(peer):
        program, package = CONDA[peer.server]
        place = str(program.parents[1])
        _run(["micromamba", "create", "-y", "-q", "-p", place, "-c", "conda-forge", package])
    elif _lacks_server(peer):
        _npm_install(RESTATE_HOME, [RESTATE_PACKAGE])
    if peer.is_node:
        _npm_install(MODULES, [package.replace("==", "@") for package in peer.packages])
    else:
        _install_python(peer)
    _mark(peer).write_text(_wanted(peer))


def obstacle(peer: Peer) -> str:
    """Install the peer. Returns why it cannot run here, or an empty string."""
    if lacks := missing(peer):
        return f"needs {', '.join(lacks)}"
    try:
        install(peer)
    except subprocess.CalledProcessError, OSError:
        return f"cannot install {' '.join(peer.packages)}"
    return ""


def _install_python(peer: Peer) -> None:
    assert peer.environment is not None
    if not (peer.environment / "bin/python").exists():
        _run([sys.executable, "-m", "venv", "--without-pip", str(peer.environment)])
    pip = [sys.executable, "-m", "pip", "--python", str(peer.environment / "bin/python")]
    _run([*pip, "install", "--quiet", "--disable-pip-version-check", *peer.packages])


def _npm_install(folder: Path, packages: list[str]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    flags = ["--no-audit", "--no-fund", "--ignore-scripts", "--prefix", str(folder)]
    _run(["npm", "install", *flags, *packages])


def _run(command: list[str]) -> None:
    subprocess.run(command, check=True, stdout=sys.stderr)


def _wanted(peer: Peer) -> str:
    return "\n".join(peer.packages) + "\n"


def _mark(peer: Peer) -> Path:
    """Return the file that lists the installed packages, and create it empty if it is missing."""
    assert peer.environment is not None
    peer.environment.mkdir(parents=True, exist_ok=True)
    path = peer.environment / f"{peer.name}-{_INSTALLED}"
    path.touch()
    return path
