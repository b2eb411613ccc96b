"""The subcommands of `quorate schedules`, which define, preview, backfill and operate recurring
jobs.

`commands.py` is the entry point, and adds the subcommands of the other modules. A definition comes
either from flags (`flags.py`) or from a TOML or JSON file (`definition_file.py`), and both are
converted to the fields of the HTTP API. A file is validated as a whole before any of its schedules
is applied.
"""
