"""`import quorate.celery.instead` as the first line of a project: from then on `celery` is this
package for all its modules, and for those of others that it uses. So a large one moves by a line.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

NAME = "celery"
# Applications of Django that work inside Celery. Their tables stay where they are.
GONE = {
    "django_celery_beat": "the cluster keeps the schedules. Bring those of its tables there with "
    "`quorate schedules import ADDRESS_OF_THE_DATABASE`, and leave it out of INSTALLED_APPS",
    "django_celery_results": "the cluster keeps the results: leave it out of INSTALLED_APPS",
}
HINTS = {
    "celery.contrib": "; tests can take task_always_eager=True, or quorate.testing.local_node",
}


class _Instead(MetaPathFinder, Loader):
    """Gives the module of the same name here; of kombu, what settings take from it."""

    def __init__(self, name: str, own: str) -> None:
        self._name, self._own = name, own
        self._specs: dict[str, ModuleSpec | None] = {}

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name.partition(".")[0] == self._name else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        own = spec.name.replace(self._name, self._own, 1)
        try:
            module = import_module(own)
        except ModuleNotFoundError as error:
            if error.name != own:
                raise
            raise ModuleNotFoundError(
                f"{spec.name} has no counterpart in quorate.celery{HINTS.get(spec.name, '')}",
                name=spec.name,
            ) from None
        self._specs[spec.name] = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """It has run. What says where it belongs is put right again."""
        assert module.__spec__ is not None
        module.__spec__ = self._specs.pop(module.__spec__.name)


class _Gone(MetaPathFinder):
    """Says what to do in place of an error from deep inside of them."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name in GONE:
            raise ImportError(f"{name} has no use here: {GONE[name]}", name=name)
        return None


if NAME in sys.modules and sys.modules[NAME].__name__ == NAME:
    raise ImportError(
        "celery has been imported before: put `import quorate.celery.instead` into the first line "
        "of the package of your project. If pytest has done it for its plugin, uninstall "
        "pytest-celery"
    )
if not any(isinstance(finder, _Instead) for finder in sys.meta_path):
    sys.meta_path.insert(0, _Instead(NAME, "quorate.celery"))
    sys.meta_path.insert(0, _Gone())
    if find_spec("kombu") is None:
        sys.meta_path.insert(0, _Instead("kombu", "quorate.contrib.celery.kombu"))
