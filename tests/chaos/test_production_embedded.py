"""Runs the production rig with nodes that are embedded in gunicorn."""

import shutil
import sys
import tempfile
from pathlib import Path

import pytest

from chaos.live.processes import ROOT
from chaos.live.production.embedded import Embedded
from chaos.live.production.installation import install
from chaos.live.production.ledger import Ledger


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.nightly
@pytest.mark.timeout(1_200)
@pytest.mark.skipif(sys.platform != "linux", reason="the production rig needs Linux")
async def test_embedded_services_grow_and_reload_without_losing_or_repeating_an_order() -> None:
    folder = Path(tempfile.mkdtemp(prefix="quorate-production-"))  # It stays after a failure.
    print(f"logs and data: {folder}")
    assert await Embedded().run(folder, install(ROOT, folder / "venv")) == []
    assert set(Ledger(folder / "ledger").effects().values()) == {"begin end", "charge ship"}
    shutil.rmtree(folder)
