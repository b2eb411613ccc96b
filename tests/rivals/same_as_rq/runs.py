"""Runs a module of samples in one of four ways, and collects the results and side effects."""

import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chaos.live.processes import ROOT, free_ports
from tests.broker.conftest import PATIENCE, running_nodes, until

from .side_effects import files_in

PACKAGE = "tests.rivals.same_as_rq"
PYTHON = ROOT / "build/rq/bin/python"
QUORATE_WORKER = ["quorate", "worker", f"{PACKAGE}.application:app"]
WAYS = ("rq", "direct", "threads", "processes")

Environment = Mapping[str, str]


@dataclass(frozen=True)
class Run:
    """What one sample did in one way."""

    outcomes: list[dict[str, Any]]
    files: dict[str, Any]
    raises: str | None
    differs: dict[str, str]

    @property
    def facts(self) -> dict[str, Any]:
        """What must be the same in all ways. Each queue words the detail of an error itself."""
        outcomes = {
            f"call {number}": {key: value for key, value in outcome.items() if key != "detail"}
            for number, outcome in enumerate(self.outcomes, 1)
        }
        return outcomes | self.files


@contextmanager
def started(
    argv: list[str], folder: Path, log: Path, env: Environment
) -> Iterator[subprocess.Popen[bytes]]:
    """Runs `python -m` in `folder`. Afterwards, it kills what is left of the process group."""
    folder.mkdir(parents=True, exist_ok=True)
    with log.open("w") as output:
        process = subprocess.Popen(
            [PYTHON, "-m", *argv],
            cwd=folder,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=0,
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def running_servers(folder: Path) -> Iterator[Environment]:
    """Starts Redis, a node and the samples' services. Yields the environment that names them."""
    from tests.broker.programs import running_redis

    http_port, grpc_port, s3_port = free_ports(3)
    env = {name: os.environ[name] for name in ("PATH", "LANG", "TMPDIR") if name in os.environ}
    env |= {
        "HOME": str(folder),
        "PYTHONPATH": str(ROOT),
        "SAMPLE_HTTP": f"http://127.0.0.1:{http_port}",
        "SAMPLE_GRPC": f"127.0.0.1:{grpc_port}",
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{s3_port}",
        "AWS_ACCESS_KEY_ID": "sample",
        "AWS_SECRET_ACCESS_KEY": "sample",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    services = [f"{PACKAGE}.services", str(http_port), str(grpc_port), str(s3_port)]
    log = folder / "services.log"
    with (
        started(services, folder, log, env) as process,
        running_redis(folder) as redis,
        running_nodes(folder / "node") as nodes,
    ):
        until(lambda: _listens(http_port) or process.poll() is not None)
        assert process.returncode is None, log.read_text()
        yield env | {"SAMPLE_REDIS": redis.url, "QUORATE_NODES": nodes.cluster.urls}


def run_module(module: str, way: str, folder: Path, servers: Environment) -> dict[str, Run]:
    """Returns the run of each of the module's samples, by name."""
    queue = f"{module}-{way}".replace("_", "-")
    env = {
        **servers,
        "SAMPLE_MODULE": f"{PACKAGE}.samples.{module}",
        "SAMPLE_QUEUE": queue,
        "SAMPLE_WAY": way,
    }
    worker_argv = {
        "direct": None,
        "rq": ["rq.cli", "worker", "--url", env["SAMPLE_REDIS"], queue],
        "threads": QUORATE_WORKER,
        "processes": [*QUORATE_WORKER, "--processes", "2"],
    }[way]
    working = folder / "working"
    with ExitStack() as stack:
        worker = None
        if worker_argv:
            worker = stack.enter_context(started(worker_argv, working, folder / "worker.log", env))
        caller_argv = [f"{PACKAGE}.caller", str(folder)]
        caller_folder = folder / "client" if worker else working
        log = folder / "caller.log"
        caller = stack.enter_context(started(caller_argv, caller_folder, log, env))
        while caller.poll() is None:
            assert not worker or worker.poll() is None, (folder / "worker.log").read_text()
            with suppress(subprocess.TimeoutExpired):
                caller.wait(1)
        assert caller.returncode == 0, log.read_text()
        if worker:
            worker.terminate()
            assert worker.wait(PATIENCE) == 0, (folder / "worker.log").read_text()
    # All samples of the module write to these files, and the order of overlapping jobs is open.
    shared = {
        f"./{name}": sorted(content.splitlines()) for name, content in files_in(working).items()
    }
    return {
        name: Run(files=files_in(folder / "calls" / name) | shared, **fields)
        for name, fields in json.loads((folder / "report.json").read_text()).items()
    }
