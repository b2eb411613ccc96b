"""The commands that submit, inspect and change jobs: `submit`, `jobs`, `why` and `dlq` (the dead
letter queue).

`commands.py` declares `quorate jobs` and `quorate why`. `saved_steps.py` adds the subcommand that
lists the saved steps of a durable function. `job_options.py` declares the flags that `submit` and
`jobs change` share, so that both commands parse them in the same way.
"""
