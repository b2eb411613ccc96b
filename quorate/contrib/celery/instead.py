"""Makes `celery` an alias of this package, for the project and for the libraries that it uses.

Put `import quorate.celery.instead` in the first line of the project. No other import has to
change.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

from .unsupported_attribute import USE_TRANSPORT

NAME = "celery"
# Django apps that depend on Celery's internals, with the advice for the import error.
GONE = {
    "django_celery_beat": (
        "the cluster stores the schedules. Import the existing ones with `quorate schedules "
        "import ADDRESS_OF_THE_DATABASE`, and remove the app from INSTALLED_APPS"
    ),
    "django_celery_results": "the cluster stores the results. Remove the app from INSTALLED_APPS",
}
HINTS = {
    "celery.contrib": "; tests can use task_always_eager=True or quorate.testing.local_node",
}


class _AliasFinder(MetaPathFinder, Loader):
    """Resolves imports of the package `name` to the modules of the package `own`."""

    def __init__(self, name: str, target_package: str) -> None:
        self._name, self._target_package = name, target_package
        self._specs: dict[str, ModuleSpec | None] = {}

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name.partition(".")[0] == self._name else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        target_name = spec.name.replace(self._name, self._target_package, 1)
        try:
            if spec.name == "celery.worker":  # Our module of that name is not Celery's package.
                raise ModuleNotFoundError(name=target_name)
            module = import_module(target_name)
        except ModuleNotFoundError as error:
            if error.name != target_name:
                raise
            raise ModuleNotFoundError(
                f"{spec.name} has no counterpart in quorate.celery{HINTS.get(spec.name, '')}. "
                f"{USE_TRANSPORT}",
                name=spec.name,
            ) from None
        self._specs[spec.name] = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Restores the module's own `__spec__`. The module has been executed already."""
        assert module.__spec__ is not None
        module.__spec__ = self._specs.pop(module.__spec__.name)


class _UnsupportedAppFinder(MetaPathFinder):
    """Refuses to import the apps in GONE, which would otherwise fail with an obscure error."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name in GONE:
            raise ImportError(f"{name} is not supported: {GONE[name]}. {USE_TRANSPORT}", name=name)
        return None


if NAME in sys.modules and sys.modules[NAME].__name__ == NAME:
    raise ImportError(
        "the real celery package is already imported, so Quorate cannot replace it: make `import "
        "quorate.celery.instead` the first line of your project's __init__.py. If pytest imported "
        "celery for its plugin, uninstall pytest-celery"
    )
if not any(isinstance(finder, _AliasFinder) for finder in sys.meta_path):
    sys.meta_path.insert(0, _AliasFinder(NAME, "quorate.celery"))
    sys.meta_path.insert(0, _UnsupportedAppFinder())
    if find_spec("kombu") is None:
        sys.meta_path.insert(0, _AliasFinder("kombu", "quorate.contrib.celery.kombu"))
