"""`python -m quorate` is the same as the `quorate` command."""

import sys

from .cli import main

if __name__ == "__main__":
    sys.exit(main())
