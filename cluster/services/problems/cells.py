"""Finds the other cells that are silent, or that start no jobs after a restore."""

from cluster.actors.node_parts import NodeParts
from cluster.services.problems.finding import Finding, Findings

SILENT_SECONDS = 60.0


def cell_problems(node: NodeParts) -> Findings:
    """`home` watches every other cell, and every other cell watches `home`."""
    if node.cells is None:
        return
    for cell, silence_s in node.cells.silences_s().items():
        if silence_s >= SILENT_SECONDS:
            yield Finding("cell_silent", (cell,), cell)
        elif differences := node.cells.differences_of(cell):
            yield Finding("cell_differs", (cell,), cell, {"detail": differences})
