"""A pytest plugin that, with FAIL_ON_SKIP=1, fails every skipped test whose reason is not listed.

CI sets the variable. Never list a package or a program that `.ci/install` can install.
"""

import os
from collections.abc import Generator

import pytest

# Why CI may skip a test, and a part of each skip message to which that applies.
ALLOWED = {
    "CI has no container engine and no Kubernetes cluster.": (
        "DOCKER_HOST names no engine",
        "QUORATE_TEST_NAMESPACE names no namespace",
    ),
    "Ray is too large for CI. The other Ray tests use a stand-in for its API.": ("ray is large",),
    "A container may forbid mounts, namespaces and a change of user.": (
        "mounting a small file system is not allowed",
        "mounting a volume is not possible",
        "needs root",
        "cannot switch to an unprivileged user",
        "this user cannot create namespaces",
    ),
    "Python may be installed in a home folder that other users cannot read.": (
        "no Python interpreter is accessible to an unprivileged user",
    ),
    "The kernel may be built without these features.": (
        "needs Landlock",
        "/proc does not list children",
        "/proc has no scheduler statistics",
    ),
    "An archive or a shallow clone has no earlier releases.": (
        "needs git and a checkout that contains commit",
    ),
    "A release has no tests in a folder that was added after it.": (
        "the last release predates this folder of tests",
    ),
}


def _fail_unlisted_skip[Report: (pytest.TestReport, pytest.CollectReport)](
    report: Report,
) -> Report:
    if report.skipped and isinstance(report.longrepr, tuple) and os.environ.get("FAIL_ON_SKIP"):
        reason = report.longrepr[2]
        if not any(part in reason for parts in ALLOWED.values() for part in parts):
            report.outcome = "failed"
            report.longrepr = (
                f"{reason}\nCI must run this test. Add what it needs to .ci/install, or list the "
                "skip with its reason in tests/lanes/allowed_skips.py."
            )
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _fail_unlisted_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_unlisted_skip((yield))
