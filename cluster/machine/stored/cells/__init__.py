"""The directory of cells: which cells exist, and in which cell each tenant lives.

A cell is an ordinary cluster. The cell `home` manages the directory, the API keys and the sign-ons,
and every other cell holds a copy (see `cluster.cells`). In a cluster that is not part of a group of
cells, all tables of this module are empty.

Invariant: the version of a cell or of a placement never decreases. Wherever two copies meet, the
row with the higher version wins. A cell that has handed a tenant over therefore cannot get it back
from an outdated directory, and a restored `home` learns from the other cells what it has lost.
"""
