"""Deploys see the real parameters of Django's tasks."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.usefixtures("forked")


@pytest.mark.real
def test_jobs_keep_their_arguments_or_go_to_the_release_that_fits() -> None:
    pytest.importorskip("django")
    command = [sys.executable, "-m", "tests.quorate.with_django.changed_parameters"]
    root = Path(__file__).parents[3]
    result = subprocess.run(
        command, cwd=root, capture_output=True, text=True, timeout=100, check=False
    )
    assert result.returncode == 0, result.stderr
