"""The production rig: a small shop, installed and operated as a team would do it.

    customers -> gunicorn (threads) -> nginx -> three nodes (slow disks) <- shared workers -> ledger

As in the manual, the nodes start from `config/production.toml`
with API keys and TLS. `installation` builds the wheels and the environment, and `rig` runs the
processes. The tasks write their side effects to the `ledger`, which the cluster knows nothing
about. `deploys`, `upgrade`, `full` and `year` are the scenarios.
"""
