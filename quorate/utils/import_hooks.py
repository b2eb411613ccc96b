"""Patches a module when something imports it, so that the patch itself costs no import."""

import sys
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_patches: dict[str, Callable[[ModuleType], None]] = {}


def when_imported(name: str, patch: Callable[[ModuleType], None]) -> None:
    """Calls `patch` with a module, now or once something imports it. It imports nothing itself."""
    if name in sys.modules:
        patch(import_module(name))  # This waits if another thread is still importing it.
        return
    _patches[name] = patch
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)


class _PatchingLoader:
    """Wraps a module's loader, and patches the module after it has run."""

    def __init__(self, spec: ModuleSpec) -> None:
        self._spec = spec
        self._loader: Any = spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)  # `copy` asks before `_loader` is set.

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self._spec.loader = self._loader
        self._loader.exec_module(module)
        _patches[self._spec.name](module)


class _PatchingFinder:
    """Lets the finders behind it find a module that has a patch, and wraps the module's loader."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in _patches:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
                spec.loader = _PatchingLoader(spec)  # type: ignore[assignment]
                return spec
        return None


_FINDER = _PatchingFinder()
