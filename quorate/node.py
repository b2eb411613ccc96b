"""Embeds a node in your own program: `from quorate.node import Node, Settings`.

    async with Node(Settings(data=Path("jobs"))) as node:
        ...

The server is the package `cluster`. Your program may have its own module or package of that name,
unless one of its submodules has the same name as one of the server's.
"""

import importlib
import importlib.util
import pkgutil
import sys
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

lazy from cluster.node import Node
lazy from cluster.settings import Settings, SettingsError
lazy from cluster.startup.preflight import NodeStartError, owner_of

HOME = Path(__file__).parent.parent / "cluster" / "__init__.py"


def _load() -> None:
    """Imports the server package, even if the program has its own module named `cluster`."""
    existing_module = sys.modules.get("cluster")
    spec = (
        existing_module.__spec__
        if existing_module is not None
        else importlib.util.find_spec("cluster")
    )
    origin = getattr(spec, "origin", None) or getattr(existing_module, "__file__", None)
    if not HOME.exists() or (origin is not None and HOME.samefile(origin)):
        importlib.import_module("cluster.node")
        return
    submodules = [each.name for each in pkgutil.iter_modules([str(HOME.parent)])]
    own_path = getattr(existing_module, "__path__", None) or getattr(
        spec, "submodule_search_locations", None
    )
    for own in pkgutil.iter_modules(own_path or []):
        if own.name in submodules:
            raise ImportError(
                f"this program has a package named 'cluster' of its own ({origin}), and its "
                f"module 'cluster.{own.name}' is also a module of Quorate's server: rename yours, "
                "or run the node as its own process (quorate node)"
            )
    server_spec = importlib.util.spec_from_file_location(
        "cluster", HOME, submodule_search_locations=[str(HOME.parent)]
    )
    assert server_spec is not None and server_spec.loader is not None
    package: ModuleType = importlib.util.module_from_spec(server_spec)
    sys.modules["cluster"] = package
    try:
        server_spec.loader.exec_module(package)
        # Python finds a module through its direct parent. Once these modules are loaded, later
        # imports of the server's modules do not need the name `cluster`.
        for name in ("node", *submodules):
            importlib.import_module(f"cluster.{name}")
    finally:
        if existing_module is not None:
            sys.modules["cluster"] = existing_module
        else:
            del sys.modules["cluster"]


if not TYPE_CHECKING:
    _load()
    Node = sys.modules["cluster.node"].Node
    NodeStartError = sys.modules["cluster.startup.preflight"].NodeStartError
    owner_of = sys.modules["cluster.startup.preflight"].owner_of
    Settings = sys.modules["cluster.settings"].Settings
    SettingsError = sys.modules["cluster.settings"].SettingsError

__all__ = ["Node", "NodeStartError", "Settings", "SettingsError", "owner_of"]
