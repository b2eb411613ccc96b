"""Finds the other cells that are silent, or that start no jobs after a restore."""

from __future__ import annotations

from cluster.actors.services_for_api import Services
from cluster.api.problems.finding import Finding, Findings

SILENT_SECONDS = 60.0


def cell_problems(services: Services) -> Findings:
    """`home` watches every other cell, and every other cell watches `home`."""
    if services.cells is None:
        return
    for cell, silence_s in services.cells.silences_s().items():
        if silence_s >= SILENT_SECONDS:
            yield Finding("cell_silent", (cell,), cell)
        elif differences := services.cells.differences_of(cell):
            yield Finding("cell_differs", (cell,), cell, {"detail": differences})
