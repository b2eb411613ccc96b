"""Checks a cluster after a power loss against the responses that clients had received."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import aiohttp

from chaos.live.judge.guarantees import Life, Scene, broken
from chaos.live.judge.health import Broken, alarms, equal_digests, metric_faults
from chaos.live.judge.observed_state import ask
from chaos.live.power.fork_server import ForkServer
from chaos.live.power.responses import Operations
from chaos.live.processes import LocalCluster
from quorate import QuorateError
from quorate.clients.resources.backups import verify_backup

PATIENCE_S = 30.0  # nodes may fetch from each other what they lack
ALONE_S = 1.0
SHOWN = 5
GAP = "an entry is missing"
OWN_PAYLOAD = "submitted by the judge"


async def judge(cluster: LocalCluster, lives: list[Life]) -> list[str]:
    """Returns the violations. All nodes must be ready."""
    faults: list[str] = []
    patience_s = PATIENCE_S if len(cluster.nodes) > 1 else ALONE_S

    async def holds() -> bool:
        faults[:] = await _lookups(cluster, lives)
        return not faults

    try:
        await equal_digests(cluster, PATIENCE_S)
        await cluster.until(holds, "the guarantees to hold", patience_s)
    except (Broken, TimeoutError, RuntimeError) as error:
        faults.append(str(error))
    faults += await _new_job_faults(cluster, lives)
    for node in cluster.nodes:
        faults += await metric_faults(cluster, node.name)
    return faults + alarms(cluster.nodes)


async def _lookups(cluster: LocalCluster, lives: list[Life]) -> list[str]:
    faults = []
    for node in cluster.nodes:
        seen = await ask(cluster, node)
        seen.jobs = {
            i: job
            for i, job in seen.jobs.items()
            if not str(job.mark).startswith((OWN_PAYLOAD, "MARK_"))
        }
        found = broken(Scene(lives, seen))
        faults += [f"{node.name}: {fault}" for fault in found[:SHOWN]]
        if len(found) > SHOWN:
            faults.append(f"{node.name}: ... and {len(found) - SHOWN} more")
    return faults


async def _new_job_faults(cluster: LocalCluster, lives: list[Life]) -> list[str]:
    """Checks that the cluster accepts a new job, and does not reuse a job id for it."""
    status, answer = 0, None

    async def accepted() -> bool:
        nonlocal status, answer
        body = {"name": "later", "payload": OWN_PAYLOAD, "delay_seconds": 3600}
        with contextlib.suppress(aiohttp.ClientError, TimeoutError):
            status, answer = await cluster.request("POST", "/v1/jobs", json=body)
        return 200 <= status < 300

    try:
        await cluster.until(accepted, "a new job to be accepted", PATIENCE_S)
    except TimeoutError as error:
        return [f"{error}: {status} {answer}"]
    assert answer is not None
    known = {
        job_id
        for life in lives
        for one in life.told.submissions
        for job_id in one.ids
        if life.cut.has(one.window)
    }
    return [f"the new job reuses an id: {answer}"] * (answer["job_id"] in known)


def backup_faults(operations: Operations, folder: Path) -> Iterator[str]:
    """Checks that every backup that the command reported exists and is intact."""
    for name, (_, index) in operations.backups.items():
        try:
            found = verify_backup(folder / name)["index"]
        except (QuorateError, OSError) as error:
            yield f"backup {name} was reported as complete, but fails verification: {error}"
        else:
            if found != index:
                yield f"backup {name} was reported at index {index}, but has index {found}"


async def shelf_faults(fork_server: ForkServer, backup_folder: Path, into: Path) -> list[str]:
    """Checks the cluster's automatic backups. Every full backup must verify, and the newest must
    restore with the archived log. A refusal is allowed if the power loss left a gap in that log."""
    faults = []
    for folder in sorted(path for path in backup_folder.iterdir() if path.is_dir()):
        for number, full in enumerate(sorted(folder.glob("full-*.tar"), reverse=True)):
            node = ["--", "--data", str(into / full.stem), "--listen", "127.0.0.1:7001"]
            orders = [["verify", str(full)]]
            if number == 0:
                orders.append(["restore", str(full), "--log", str(folder), *node])
            for words in orders:
                log = into / f"{full.stem}-{words[0]}.log"
                code, said = await fork_server.run(["-m", "cluster.backup", *words], log)
                if code and GAP not in said:
                    faults.append(f"backup {words[0]}: {said.strip()[-500:]}")
    return faults
