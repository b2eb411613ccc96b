"""The production rig: a small shop, installed and operated as a team would do it.

    customers -> gunicorn (threads) -> nginx -> three nodes (slow disks) <- shared workers -> ledger

`installation` builds the wheels and the environment, and `rig` runs the processes. The tasks write
their side effects to the `ledger`, which the cluster knows nothing about. `deploys`, `upgrade` and
`year` are the scenarios.
"""
