"""`quorate drill`: rehearses a failure on a running cluster and reports a pass or fail verdict.

A drill is a `Drill`, a list of `DrillStep`s (`leader_failover.py`, `worker_loss.py`,
`backup_and_disaster_recovery.py`). `runner.py` runs the steps and always cleans up.
`job_comparison.py` and `pass_criteria.py` evaluate the results without side effects, and
`report.py` formats them. A drill submits jobs only to its own queue, and only one drill runs at a
time.
"""
