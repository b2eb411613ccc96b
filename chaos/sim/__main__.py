"""The command has a module of its own, because pool processes cannot import `__main__`."""

import sys

from chaos.sim.command import main

sys.exit(main())
