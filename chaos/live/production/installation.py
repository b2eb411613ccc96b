"""Installs Quorate and the shop from wheels into a new environment without bytecode caches."""

import shutil
import subprocess
import sys
import venv
from pathlib import Path

SHOP = Path(__file__).with_name("shop_project")


def install(checkout: Path, folder: Path) -> Path:
    """Installs the release in `checkout`, and returns the environment's `bin` folder. pip builds
    both wheels, and needs its package index for that. The release's settings are installed too."""
    venv.create(folder, symlinks=True)
    pip = [sys.executable, "-m", "pip", "--python", str(folder), "--disable-pip-version-check"]
    argv = [*pip, "install", "--no-compile", f"{checkout.resolve()}[secrets,tls]", str(SHOP)]
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    if result.returncode:
        raise RuntimeError(f"pip could not install the rig:\n{result.stderr[-3000:]}")
    programs = folder / "bin"
    shutil.copy(checkout / "config" / "production.toml", shipped_settings(programs))
    return programs


def cache_startup_bytecode(programs: Path) -> None:
    """Compiles the modules that processes import at their start. Later imports stay slow."""
    modules = "cluster.main, quorate.cli.command_line, quorate.cli.processes.worker, shop.web"
    code = f"import {modules}; from quorate import Client, Worker"
    folder = programs.parent
    env = {"SHOP_FOLDER": str(folder)}
    subprocess.run([programs / "python", "-c", code], cwd=folder, env=env, check=True)


def shipped_settings(programs: Path) -> Path:
    """Returns the unchanged `config/production.toml` of the release in this `bin` folder."""
    return programs.with_name("production.toml")
