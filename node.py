"""Run one node of a Quorate cluster: `python node.py --help`."""

import gc
import signal
import sys

if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C during imports needs no cleanup.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])  # until the node can reload
    gc.disable()  # Imports create almost no garbage, but would cause a hundred collections.
    import quorate  # noqa: F401 - refuses an older Python
    from cluster.main import main

    gc.freeze()
    gc.enable()
    sys.exit(main())
