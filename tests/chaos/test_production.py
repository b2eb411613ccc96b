"""Runs the scenarios of the production rig, and tests its checks."""

import shutil
import tempfile
from collections.abc import Iterator
from math import inf
from pathlib import Path

import pytest

from chaos.live.processes import ROOT
from chaos.live.production import ledger
from chaos.live.production.deploys import Deploys
from chaos.live.production.full import Full
from chaos.live.production.installation import cache_startup_bytecode, install
from chaos.live.production.nginx import find_nginx
from chaos.live.production.sick import SICKNESSES, Sick
from chaos.live.production.upgrade import Upgrade
from chaos.live.production.year import Year, growth_faults
from chaos.live.testbed import NotPossibleError
from cluster.actors.health.checks import CHECKS
from tests.releases import LAST_RELEASE, RELEASES, unpack

NIGHTLY = [pytest.mark.nightly, pytest.mark.timeout(1_800)]
# With this seed, workers that stream, poll and use processes are all among the replaced ones.
NINE_DEPLOYS = Deploys(9, inf, busy_processes=0, seed=8)


async def faults_of(
    scenario: Deploys | Full | Sick | Upgrade | Year, folder: Path, *, starts_quickly: bool = False
) -> list[str]:
    try:
        find_nginx()
        programs = install(ROOT, folder / "venv")
        if starts_quickly:
            cache_startup_bytecode(programs)
        faults = await scenario.run(folder, programs)
    except NotPossibleError as error:
        pytest.skip(str(error))
    (folder / "faults").write_text("\n".join(faults))
    return faults


@pytest.fixture
def folder(request: pytest.FixtureRequest) -> Iterator[Path]:
    """A folder on disk, because `tmp_path` may be in memory, where programs may not run. After
    a failure it is kept, with the logs, the ledger and all faults."""
    path, failed = tempfile.mkdtemp(prefix="quorate-production-"), request.session.testsfailed
    yield Path(path)
    if request.session.testsfailed == failed:
        shutil.rmtree(path)


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(NINE_DEPLOYS, id="short", marks=pytest.mark.timeout(600)),
        *(
            pytest.param(Deploys(inf, 1200, seed=n), id=f"seed{n}", marks=NIGHTLY)
            for n in (1, 2, 3)
        ),
    ],
)
async def test_each_side_effect_happens_once_through_deploys(
    folder: Path, scenario: Deploys
) -> None:
    assert await faults_of(scenario, folder, starts_quickly=scenario is NINE_DEPLOYS) == []
    seen = set(ledger.Ledger(folder / "ledger").effects().values())
    assert seen >= {"begin end", "charge ship", "charge refund"}


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.nightly
@pytest.mark.timeout(1_800)
async def test_an_upgrade_changes_no_side_effect(folder: Path) -> None:
    earlier = unpack(RELEASES[LAST_RELEASE], folder / "checkout")
    assert await faults_of(Upgrade(earlier), folder) == []
    seen = set(ledger.Ledger(folder / "ledger").effects().values())
    assert seen >= {"reserve release unlock", "charge sms mail refund"}


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.nightly
@pytest.mark.timeout(1_800)
async def test_small_nodes_run_for_a_year_without_an_operator(folder: Path) -> None:
    """The volumes are smaller than those of the command, so that the year takes under 30
    minutes."""
    assert await faults_of(Year(volume_mb=1024, volumes=5), folder) == []


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.nightly
@pytest.mark.timeout(1_200)
async def test_a_full_cluster_drains_behind_nginx(folder: Path) -> None:
    assert await faults_of(Full(), folder) == []


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.nightly
@pytest.mark.timeout(1_800)
async def test_sick_nodes_are_noticed_and_avoided(folder: Path) -> None:
    assert SICKNESSES.keys() == CHECKS.keys()
    assert await faults_of(Sick(), folder) == []


@pytest.mark.parametrize(
    ("lines", "right", "faults"),
    [
        ("a begin\na end\n", ledger.RAN, 0),
        ("", ledger.RAN, 1),
        ("a begin\na begin\na end\n", ledger.RAN, 1),
        ("a begin\na end\nb begin\n", ledger.RAN, 1),
        ("a charge\n", ledger.REFUNDED, 1),
        ("a charge\na refund\na refund\n", ledger.REFUNDED, 1),
        ("a refund\na charge\n", ledger.REFUNDED, 1),
    ],
)
def test_the_ledger_finds_missing_repeated_and_unexpected_effects(
    tmp_path: Path, lines: str, right: tuple[str, ...], faults: int
) -> None:
    (tmp_path / "ledger").write_text(lines)
    checked = ledger.Ledger(tmp_path / "ledger")
    checked.expected["a"] = right
    assert len(checked.faults()) == faults


def test_late_growth_and_an_exceeded_limit_are_faults() -> None:
    assert not growth_faults("disk", [10, 90, 80, 81], 100)
    assert growth_faults("disk", [10, 20, 30, 40], 100)
    assert growth_faults("disk", [10, 101, 80, 80], 100)
