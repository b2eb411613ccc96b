"""Loads all subjects. The worker of each set-up serves `app` of this module."""

import pkgutil
from importlib import import_module

from bench.breadth import subjects
from bench.breadth.application import app
from bench.breadth.workload import ROWS

__all__ = ["ROWS", "app"]

for subject in pkgutil.iter_modules(subjects.__path__):
    import_module(f"{subjects.__name__}.{subject.name}")
