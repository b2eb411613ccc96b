"""Checks locks, cancellations and deploys while jobs wait for a long time.

A seed gives a `plan` of deposits, orders and loads, each of which is a correct program. Their tasks
sleep, ask, call, back off and wait at open circuit breakers, and write each effect to a `ledger`
outside the cluster. The `workload` submits, answers and cancels them, while `explanations` reads
`why` and `problems`. At the end, `checks` judges the ledger.

The same application and workload run in a `simulation` and on real processes (`live`).
"""
