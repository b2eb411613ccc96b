"""`python -m quorate.delegation.inside MODULE TASK` runs a task's function on an external engine.

A worker sends this command to an engine, which may have another release of Quorate, so the name of
this module must not change.
"""

import sys

from ..executors.remote_task_entry_point import main

if __name__ == "__main__":
    sys.exit(main())
