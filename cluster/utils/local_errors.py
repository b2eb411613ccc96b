"""The errors that come from one node's own machine, and not from the input that all nodes share.

If such an error interrupts a log entry, the other nodes have applied that entry in full. The node
must therefore stop, and apply the entry again after its restart.

`RecursionError` is not among them, because the input causes it, and every node would stop.
"""

LOCAL_ERRORS = (MemoryError, OSError, ImportError)
