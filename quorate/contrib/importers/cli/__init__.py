"""The command `quorate schedules import`.

import_flags.py declares the options. The readers in the parent package turn another scheduler's
files into planned schedules, import_runner.py applies them, and import_report.py prints the
outcome.
"""
