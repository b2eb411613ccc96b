"""The commands for the cluster as a whole: `cluster`, `cells`, `workers`, `scaling`, `stats`,
`report`, `forecast` and `debug`.

`commands.py` declares `quorate cluster`, and `standby_region.py` adds its subcommands for a
standby region. `autoscaler.py` has the control loop behind `quorate scaling run`. It holds a
cluster lock for each worker pool, so that only one autoscaler resizes a pool at a time.
"""
