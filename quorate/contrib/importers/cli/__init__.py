"""The command `quorate schedules import`.

schedules_import_command.py declares the options. The readers in the parent package turn another
scheduler's files into planned schedules, import_runner.py applies them, and import_report.py prints
the outcome.
"""
