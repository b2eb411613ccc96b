"""Tests `quorate scaling run`: when a pool grows and shrinks, and the scaling command's input."""

import asyncio
import sys
from argparse import Namespace
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from quorate.cli import main
from quorate.cli.cluster import autoscaler as actuator_module
from quorate.cli.cluster.autoscaler import PoolResizer, PoolSize, ResizeCommand, ScalingLimits
from quorate.cli.cluster.scaling import COLUMNS
from quorate.cli.options import UsageError
from quorate.cli.output import print_rows
from quorate.errors import Conflict, NotFound
from quorate.wire.parsing.pool_minimum_schedule import parse_pool_minimums
from quorate.wire.scaling import PoolView, ReleasedView

SCRIPT = Path(__file__).parents[3] / "config" / "kubernetes" / "scale.sh"


def sizes(bounds: ScalingLimits, *wanted: tuple[float, int], present: int = 0) -> list[int]:
    size, found = PoolSize(bounds, present, 0.0), []
    for at_s, count in wanted:
        size.requested = size.next(count, at_s)
        found.append(size.requested)
    return found


def test_names_and_reasons_are_not_truncated(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    why = "busy slots: 2; jobs that wait: 417; work: about 211 s; held by queue_limit: 181"
    print_rows(Namespace(), [{"pool": "p" * 99, "why": why}], COLUMNS)
    line = capsys.readouterr().out.splitlines()[1]
    assert (line.startswith(f"{'p' * 99} "), line.endswith(f" {why}")) == (True, True)


def test_a_pool_grows_at_once_and_shrinks_after_a_calm_time() -> None:
    calm = ScalingLimits(calm_seconds=600)
    assert sizes(calm, (0, 5), (300, 2), (599, 1), (601, 1), (900, 1), (901, 1)) == [
        5, 5, 5, 2, 1, 1,
    ]  # fmt: skip
    # Workers that were there at the start are also kept for `calm_seconds`.
    assert sizes(calm, (1, 0), (599, 0), (601, 0), present=9) == [9, 9, 0]


@pytest.mark.parametrize(
    ("fields", "target", "wanted"),
    [
        ({"cpu_cores": 1.96, "busy_slots": 9}, 0.7, 3),
        ({"cpu_cores": 1.96, "busy_slots": 9}, 0, 1),
        ({"cpu_cores": 1.4, "busy_slots": 9}, 0.7, 2),
        ({"cpu_cores": 0.1, "busy_slots": 9, "memory_bytes": 10**12}, 0.7, 1),
        ({"cpu_cores": 8, "busy_slots": 1, "waiting_jobs": 5, "held_jobs": 5}, 0.7, 1),
        ({"cpu_cores": 0.02, "wanted_workers": 0}, 0.7, 0),
        ({"busy_slots": 9}, 0.7, 1),
    ],
)
def test_a_cpu_target_only_adds_workers(fields: dict[str, Any], target: float, wanted: int) -> None:
    view = PoolView("video", workers=2, **{"wanted_workers": 1, **fields})
    assert actuator_module.with_cpu_target(view, target).wanted_workers == wanted


def test_a_pool_keeps_to_its_bounds_and_steps() -> None:
    assert sizes(ScalingLimits(2, 10, 4, 0), (0, 99), (1, 99), (2, 99), (3, 0), (4, 0)) == [
        4,
        8,
        10,
        6,
        2,
    ]


@pytest.mark.parametrize("name", ["a b", "$(touch x); 'q", "{workers}", "--all"])
def test_names_stay_one_argument(name: str) -> None:
    words = ResizeCommand("./scale.sh --pool={pool} {workers}").words(
        {"pool": name, "workers": "3"}
    )
    assert words == ["./scale.sh", f"--pool={name}", "3"]


@pytest.mark.parametrize("text", ["", "a 'b", "a {count}"])
def test_a_command_that_makes_no_sense_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="--command"):
        ResizeCommand(text)


class Cluster:
    """A fake cluster with one pool. It also acts as the scaling command, which sets the size."""

    def __init__(self, workers: int, wanted: int) -> None:
        self.workers, self.wanted = workers, wanted
        self.kept: list[int] = []
        self.leaving: list[str] = []
        self.told: list[int] = []
        self.owners: dict[str, str] = {}
        self.client: Any = SimpleNamespace(
            scaling=SimpleNamespace(get=self._get),
            workers=SimpleNamespace(release=self._release),
            locks=SimpleNamespace(acquire=self._acquire, release=self._give_back),
        )

    async def _get(self, pool: str | None, **_: Any) -> list[PoolView]:
        return [PoolView("gpu", workers=self.workers, wanted_workers=self.wanted)]

    async def _release(self, pool: str, *, keep: int) -> list[ReleasedView]:
        if keep < self.workers:
            self.kept.append(keep)
            self.leaving += [f"pod-{n}" for n in range(self.workers - keep)]
            self.workers = keep
        return [ReleasedView(f"w{n}", name) for n, name in enumerate(self.leaving)]

    async def _acquire(self, name: str, owner: str, **_: Any) -> None:
        if self.owners.setdefault(name, owner) != owner:
            raise Conflict("somebody else has it", code="locked")

    async def _give_back(self, name: str, owner: str) -> None:
        assert self.owners.pop(name) == owner

    async def run(self, **texts: str) -> bool:
        self.told.append(int(texts["workers"]))
        self.leaving = [name for name in self.leaving if name not in texts["released"].split(",")]
        self.workers = self.told[-1]
        return True


def actuator(cluster: Cluster, bounds: ScalingLimits, command: Any = None) -> PoolResizer:
    return PoolResizer(cluster.client, command or cluster, bounds, every_seconds=60)


async def test_the_second_actuator_of_a_pool_stands_by(capfd: Any) -> None:
    """The second actuator started when the pool was large, and would keep it large for a while."""
    cluster = Cluster(2, 2)
    first = actuator(cluster, ScalingLimits(calm_seconds=0))
    await first.poll()
    cluster.workers = 9
    second = actuator(cluster, ScalingLimits(calm_seconds=600))
    for _ in range(3):
        await second.poll()
        await first.poll()
    assert (cluster.workers, cluster.told, cluster.kept) == (2, [2], [2])
    assert capfd.readouterr().err.count("standing by") == 1
    await first._pool_locks.leave()
    await second.poll()
    assert cluster.told == [2, 9]


async def test_a_new_actuator_passes_on_workers_that_were_already_released() -> None:
    """The previous actuator stopped after it released a worker and before it ran the command."""
    cluster = Cluster(3, 3)
    cluster.leaving = ["pod-7"]
    one = actuator(cluster, ScalingLimits())
    await one.poll()
    await one.poll()
    assert (cluster.told, cluster.leaving) == ([3], [])


async def test_a_pool_is_unchanged_while_its_name_is_ambiguous_or_unknown() -> None:
    cluster = Cluster(3, 3)
    one = PoolResizer(cluster.client, cast(Any, cluster), ScalingLimits(calm_seconds=0), ["gpu"])
    await one.poll()
    for error in (Conflict("several are called gpu"), NotFound("forgotten")):
        cluster.client.scaling.get = AsyncMock(side_effect=error)
        await one.poll()
    assert (cluster.workers, cluster.told) == (3, [])


async def test_a_command_that_hangs_holds_up_its_own_pool_only(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster(1, 3)
    done, told = asyncio.Event(), list[str]()

    async def get(*_: Any, **__: Any) -> list[PoolView]:
        return [PoolView(name, workers=1, wanted_workers=3) for name in ("slow", "quick")]

    async def run(**texts: str) -> bool:
        told.append(texts["pool"])
        return texts["pool"] == "quick" or await done.wait()

    cluster.client.scaling.get = get
    command: Any = SimpleNamespace(run=run)
    one = PoolResizer(cluster.client, command, ScalingLimits(), every_seconds=0.01)
    monkeypatch.setattr(actuator_module, "REPEAT_SECONDS", 0)
    await one.poll()
    await one.poll()
    assert told == ["slow", "quick", "quick"]
    done.set()
    await one.poll()


@pytest.mark.real
async def test_pods_that_leave_go_first_also_after_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Runs the Kubernetes script with a fake `kubectl` that records its arguments."""
    kubectl, told = tmp_path / "kubectl", tmp_path / "told"
    broken = tmp_path / "broken"
    kubectl.write_text(f'#!/bin/sh\necho "$@" >> {told}\ntest ! -e {broken}\n')
    kubectl.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    cluster = Cluster(5, 3)
    command = ResizeCommand(f"'{SCRIPT}' {{workers}} {{released}}")
    one = actuator(cluster, ScalingLimits(calm_seconds=0), command)
    broken.touch()
    await one.poll()
    broken.unlink()
    told.unlink()
    await one.poll()
    await one.poll()
    cost = "controller.kubernetes.io/pod-deletion-cost=-100"
    assert (await asyncio.to_thread(told.read_text)).splitlines() == [
        f"annotate --overwrite pod/pod-0 pod/pod-1 {cost}",
        "scale deployment/quorate-worker --replicas=3",
    ]
    assert cluster.kept == [3]


async def test_a_minimum_by_time_of_day_grows_an_idle_pool() -> None:
    cluster = Cluster(workers=0, wanted=1)
    await actuator(cluster, ScalingLimits(minimums=parse_pool_minimums(["00:00-24:00=4"]))).poll()
    assert cluster.told == [4]


@pytest.mark.parametrize(
    ("time", "lead_seconds", "workers"),
    [
        ("2026-03-27T06:59", 0, 0),  # Friday, 07:59 in Berlin
        ("2026-03-27T06:59", 60, 5),
        ("2026-03-27T11:00", 0, 9),
        ("2026-03-27T16:59", 600, 5),
        ("2026-03-27T17:00", 0, 0),
        ("2026-03-28T00:30", 0, 2),  # Friday's night runs into Saturday.
        ("2026-03-29T00:30", 0, 0),
        ("2026-03-30T06:00", 0, 5),  # Monday, after the clocks have changed
    ],
)
def test_minimums_follow_local_time(time: str, lead_seconds: int, workers: int) -> None:
    texts = ["Mon-Fri 8:00-18:00=5", "sun-mon,fri 12:00-13:00=9; fri 22:00-02:00=2"]
    now = datetime.fromisoformat(f"{time}Z")
    assert parse_pool_minimums(texts, "Europe/Berlin").at(now, lead_seconds) == workers


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (["--min-at", "08:00-25:00=1"], "cannot read the minimum"),
        (["--min-at", "monday 08:00-09:00=1"], "cannot read the minimum"),
        (["--min-at", "08:00-08:00=1"], "is empty"),
        (["--min-at", "08:00-09:00=101"], "more workers than --max"),
        (["--min-at", "08:00-09:00=1", "--timezone", "Mars"], "no time zone 'Mars'"),
        (["--timezone", "UTC"], "applies only to minimums"),
    ],
)
def test_a_bad_minimum_is_refused(
    flags: list[str], text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["scaling", "run", "--command", "true", *flags]) == 2
    assert text in capsys.readouterr().err


async def test_a_pool_that_is_short_of_cpu_grows() -> None:
    cluster = Cluster(2, 2)
    view = PoolView("gpu", workers=2, wanted_workers=2, busy_slots=9, cpu_cores=2)
    cluster.client.scaling.get = AsyncMock(return_value=[view])
    await actuator(cluster, ScalingLimits(cpu_target=0.5)).poll()
    assert cluster.told == [4]


@pytest.mark.parametrize("text", ["70", "0%", "nan%", "many%"])
def test_a_bad_cpu_target_is_refused(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    with suppress(SystemExit):
        main(["scaling", "run", "--command", "true", "--cpu-target", text])
    assert "write a percentage such as 70%" in capsys.readouterr().err
