"""The last step of `make dist`: checks that the wheel, the sdist and a git URL install and work.

Each goes into a fresh environment outside the checkout, on a PATH without npm. The npm package goes
into an empty project.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from urllib.parse import quote

ROOT = Path(__file__).resolve().parents[2]
EXTRAS = {"secrets": "cryptography", "stores": "fsspec", "yaml": "yaml"}  # with a module of each
TRIAL = """
import asyncio, importlib.metadata, pathlib, re, sys
import aiohttp, cluster, quorate
from quorate.testing import local_node

assert quorate.__file__.startswith(sys.prefix), quorate.__file__
assert quorate.__version__ == importlib.metadata.version("quorate-scheduler")
licenses = {path.stem for path in pathlib.Path(cluster.__path__[0], "api/licenses").iterdir()}
assert licenses >= {"htm", "lossless-json", "preact", "swagger-ui"}, licenses

async def load_pages(session, url):
    pending, loaded = {"/", "/docs", "/dashboard/lossless-json.js"}, set()
    while pending:
        loaded.add(path := pending.pop())
        text = await (await session.get(url + path, headers={"Accept": "text/html"})).text()
        if path.startswith("/dashboard/"):
            modules = re.findall(r'(?:from|import) ?[(]?"[.]/([^"]+)"', text)
            pending |= {f"/dashboard/{module}" for module in modules} - loaded
        elif not path.startswith("/docs/"):
            pending |= {*re.findall(r'(?:src|href)="([^"]+)"', text)} - loaded
    assert loaded >= {"/dashboard/jobs.js", "/dashboard/hooks.js", "/docs/swagger-ui-bundle.js"}

async def main():
    async with local_node() as url, aiohttp.ClientSession(raise_for_status=True) as session:
        await load_pages(session, url)
        for path in ("/openapi.json", "/metrics"):
            await (await session.get(url + path)).read()
        app = quorate.Scheduler(url, name="trial")

        @app.task(kind="async")
        async def double(number: int) -> int:
            return 2 * number

        async with quorate.Worker(app):
            assert await (await double.submit(21)).result(timeout=60) == 42
        await app.close()

asyncio.run(main())
"""


def missing_files(wheel: Path) -> list[str]:
    with zipfile.ZipFile(wheel) as archive:
        packed = set(archive.namelist())
    wanted = (
        path.relative_to(ROOT).as_posix()
        for package in ("quorate", "cluster")
        for path in (ROOT / package).rglob("*")
        if path.is_file() and "__pycache__" not in path.parts and not path.name.startswith(".")
    )
    return sorted(set(wanted) - packed)


def foreign_files(wheel: Path) -> list[str]:
    with zipfile.ZipFile(wheel) as archive:
        own = ("quorate/", "cluster/", "quorate_scheduler-")
        return [name for name in archive.namelist() if not name.startswith(own)]


def import_npm_package(archive: Path) -> None:
    """Installs the package, and loads each of its entry points, which must have types."""
    with tempfile.TemporaryDirectory() as project:
        install = ["npm", "install", "--silent", "--engine-strict", "--prefix", project, archive]
        subprocess.run(install, cwd=project, check=True)
        installed = Path(project, "node_modules/quorate")
        for entry, file in json.loads((installed / "package.json").read_bytes())["exports"].items():
            if not (installed / file).with_suffix(".d.ts").exists():
                sys.exit(f"{archive.name} has no types for {file}")
            program = f"import 'quorate{entry.removeprefix('.')}'"
            subprocess.run(["node", "--input-type=module", "-e", program], cwd=project, check=True)
    print(f"{archive.name} was installed and imported.")


class Machine:
    """A user's machine, with a fresh virtual environment and git, but without npm."""

    def __init__(self, folder: Path, *, reaches_npm_registry: bool) -> None:
        self._folder = folder
        programs = folder / "venv" / "bin"
        subprocess.run([sys.executable, "-m", "venv", programs.parent], check=True)
        (programs / "git").symlink_to(shutil.which("git") or sys.exit("git is missing"))
        self._environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("QUORATE_", "PYTHONPATH"))
        }
        self._environment["PATH"] = str(programs)
        self._environment["GIT_NO_LAZY_FETCH"] = "1"  # See `commit_checkout`.
        self._environment["NPM_CONFIG_CACHE"] = str(folder / "npm")
        self._environment["NPM_CONFIG_OFFLINE"] = str(not reaches_npm_registry).lower()

    def run(self, *command: str) -> None:
        ended = subprocess.run(
            command,
            cwd=self._folder,
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        if ended.returncode:
            raise RuntimeError(ended.stdout)

    def install(self, requirement: str) -> None:
        self.run("pip", "install", "--quiet", "--disable-pip-version-check", requirement)


def commit_checkout(repository: str) -> str:
    """Commits the checkout's files to a new repository, and returns its URL.

    Do not install from the checkout's own URL. It may be shallow, as in CI, and for pip's partial
    clone of a shallow local repository, git 2.39 starts processes without end.
    """
    subprocess.run(["git", "init", "--quiet", "--bare", repository], check=True)
    git = ["git", f"--git-dir={repository}", f"--work-tree={ROOT}"]
    author = ["-c", "user.name=trial", "-c", "user.email=trial@example.org"]
    subprocess.run([*git, "add", "--all"], cwd=ROOT, check=True)
    commit = ["commit", "--quiet", "--no-verify", "--no-gpg-sign", "--message=Trial"]
    subprocess.run([*git, *author, *commit], cwd=ROOT, check=True)
    return f"git+file://localhost{quote(repository)}"  # Older versions of pip need a host.


def run_first_jobs(url: str, *, reaches_npm_registry: bool) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        machine = Machine(Path(scratch).resolve(), reaches_npm_registry=reaches_npm_registry)
        machine.install(f"quorate-scheduler @ {url}")
        machine.run("quorate", "--version")
        machine.run("quorate", "manual", "docs/run/runbooks.md#full-disk")
        machine.run("python", "-c", TRIAL)
        machine.install(f"quorate-scheduler[{','.join(EXTRAS)}] @ {url}")
        machine.run("python", "-c", f"import {', '.join(EXTRAS.values())}\n{TRIAL}")
    print(f"{url} served the dashboard and ran a job, with and without extras.")


def check_the_message_without_a_registry(git_url: str) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        machine = Machine(Path(scratch).resolve(), reaches_npm_registry=False)
        try:
            machine.install(git_url)
        except RuntimeError as error:
            if "ENOTCACHED" not in str(error) or "Install Quorate's wheel" not in str(error):
                raise
        else:
            sys.exit("The package was built without its browser libraries.")


def main(folder: Path) -> None:
    (wheel,) = folder.resolve().glob("*.whl")
    (sdist,) = folder.resolve().glob("*.tar.gz")
    if missing := missing_files(wheel):
        sys.exit(f"{wheel.name} lacks these files: {', '.join(missing)}")
    if foreign := foreign_files(wheel):
        sys.exit(f"{wheel.name} must not contain these files: {', '.join(foreign)}")
    (npm_package,) = folder.resolve().glob("npm/*.tgz")
    import_npm_package(npm_package)
    run_first_jobs(wheel.as_uri(), reaches_npm_registry=False)
    run_first_jobs(sdist.as_uri(), reaches_npm_registry=False)
    with tempfile.TemporaryDirectory() as repository:
        git_url = commit_checkout(repository)
        run_first_jobs(git_url, reaches_npm_registry=True)
        check_the_message_without_a_registry(git_url)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
