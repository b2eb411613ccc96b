"""`python -m quorate.celery` accepts the arguments of the `celery` command."""

from __future__ import annotations

import sys

from .command import main

if __name__ == "__main__":
    sys.exit(main())
