"""The shard map: the shard key, and the cell of each bucket of its values.

It is one row of the directory of cells, so `home` changes it and every other cell holds a copy. It
belongs to no release of an application. Invariant: its version never decreases.
"""
