"""`python -m quorate.celery` takes what `celery` took."""

from __future__ import annotations

import sys

from .command import main

if __name__ == "__main__":
    sys.exit(main())
