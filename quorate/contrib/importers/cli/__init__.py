"""The command `quorate schedules import`.

schedules_import_command.py declares the options, and read_sources.py detects the format of each
source. The readers in the parent package turn another scheduler's files into planned schedules, and
import_runner.py applies them and prints the outcome.
"""
