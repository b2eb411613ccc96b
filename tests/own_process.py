"""Runs a test in an interpreter of its own, if it changes that interpreter for good."""

import os
import subprocess
import sys
from collections.abc import Callable

import pytest

IS_CHILD = "TEST_HAS_ITS_OWN_PROCESS"


def in_own_process(test: Callable[..., object]) -> Callable[..., object]:
    """Replaces a test without parameters by one that runs it in a new pytest process."""
    if IS_CHILD in os.environ:
        return test

    def parent(request: pytest.FixtureRequest) -> None:
        environment = {k: v for k, v in os.environ.items() if not k.startswith("PYTEST_")}
        base = request.getfixturevalue("tmp_path") / "child"
        child = subprocess.run(
            [sys.executable, "-m", "pytest", "-rs", f"--basetemp={base}", request.node.nodeid],
            cwd=request.config.rootpath,
            env={**environment, IS_CHILD: "1"},
            capture_output=True,
            text=True,
            check=False,
        )
        assert child.returncode == 0, child.stdout + child.stderr
        if "1 passed" not in child.stdout:
            pytest.skip(child.stdout)

    return parent
