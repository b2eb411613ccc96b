"""Copies tables between databases and files. The code is in `quorate.contrib.tables`."""

from quorate.contrib.tables import CSV, Loaded, LoadRefused, Query, copy, copy_async, start_anew

__all__ = ["CSV", "LoadRefused", "Loaded", "Query", "copy", "copy_async", "start_anew"]
