"""Network namespaces without a way out, a private Podman, and the shell of an operator."""

import os
import resource
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.releases import INSTALLER_ENVIRONMENT

PATIENCE_S = 90
COMMAND_S = 600
PYTHON_FOLDER = Path(sys.base_prefix).resolve()  # Debian's own Python is too old.


def require(*programs: str) -> None:
    if os.geteuid():
        pytest.skip("needs root")
    for program in programs:
        if shutil.which(program) is None:
            pytest.skip(f"{program} is missing: run `.ci/install containers`")


def run(*argv: object, stdin: str = "", env: dict[str, str] | None = None) -> str:
    """Returns the command's output, and fails the test if the command fails."""
    ended = subprocess.run(
        [*map(str, argv)],
        input=stdin,
        env=env,
        capture_output=True,
        text=True,
        timeout=COMMAND_S,
        check=False,
    )
    assert ended.returncode == 0, f"{argv[-1]}\n{ended.stdout[-3000:]}\n{ended.stderr[-3000:]}"
    return ended.stdout


def eventually(check: Callable[[], object]) -> None:
    """Repeats the check until it returns something true, and fails no assertion."""
    deadline_s = time.monotonic() + PATIENCE_S
    while True:
        try:
            assert check()
        except AssertionError:
            if time.monotonic() > deadline_s:
                raise
            time.sleep(1)
        else:
            return


def build_wheels(folder: Path, *requirements: str, npm_cache: Path | None = None) -> None:
    """The namespaces reach no package index, so their pip installs from this folder. A build in a
    namespace takes the browser libraries from `npm_cache`."""
    pip = [sys.executable, "-m", "pip"]
    environment = dict(INSTALLER_ENVIRONMENT)
    if npm_cache:
        environment["NPM_CONFIG_CACHE"] = str(npm_cache)
    run(*pip, "wheel", "--quiet", "--wheel-dir", folder, *requirements, env=environment)


@contextmanager
def network_namespace() -> Iterator[Path]:
    name = f"quorate-{secrets.token_hex(4)}"
    run("ip", "netns", "add", name)
    try:
        run("ip", "-n", name, "link", "set", "lo", "up")
        yield Path("/run/netns", name)
    finally:
        run("ip", "netns", "delete", name)


@contextmanager
def private_podman(folder: Path) -> Iterator[dict[str, str]]:
    """Yields the environment of a Podman that has its own images, containers and networks."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    (folder / "containers.conf").write_text(
        f'[containers]\ndefault_ulimits = ["nofile={files_max}:{files_max}", "nproc=4096:4096"]\n'
        f'[network]\nnetwork_backend = "netavark"\nnetwork_config_dir = "{folder}/networks"\n'
        '[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\nruntime = "runc"\n'
        f'tmp_dir = "{folder}/libpod"\n'
    )
    # vfs copies every layer, which is slow, but an overlay cannot lie on another one.
    driver = (
        "vfs" if "overlay" in run("stat", "--file-system", "--format=%T", folder) else "overlay"
    )
    (folder / "storage.conf").write_text(
        f'[storage]\ndriver = "{driver}"\n'
        f'runroot = "{folder}/run"\ngraphroot = "{folder}/storage"\n'
        '[storage.options.overlay]\nskip_mount_home = "true"\n'  # It would stay mounted.
    )
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(folder),
        "CONTAINERS_CONF": str(folder / "containers.conf"),
        "CONTAINERS_STORAGE_CONF": str(folder / "storage.conf"),
    }
    try:
        yield environment
    finally:
        run("podman", "rm", "--all", "--force", "--time=0", env=environment)


class Shell:
    """Runs scripts like one terminal would: exported variables and the umask outlast a script."""

    def __init__(self, enter: Sequence[object], environment: dict[str, str]) -> None:
        self._enter = enter
        self._environment = environment

    def __call__(self, script: str, stdin: str = "") -> str:
        resume = "[ ! -e ~/.terminal ] || . ~/.terminal"
        save = "{ export -p; umask -p; } > ~/.terminal.$$; mv ~/.terminal.$$ ~/.terminal"
        lines = f"{resume}\n{script}\n{save}"
        return run(*self._enter, "bash", "-ec", lines, stdin=stdin, env=self._environment)
