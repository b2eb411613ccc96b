"""The subcommands of `quorate templates`, which store, version and run templates. A template is a
definition of a job, a schedule or a workflow that has parameters.

`commands.py` is the entry point, and has the subcommands for stored templates. `file_sync.py`
synchronizes templates with files.
"""
