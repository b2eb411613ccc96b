"""The three kinds of keys that jobs and submissions can have.

* Limit keys, such as `customer=42`, group jobs for limits: see `table`.
* Idempotency keys make a submission safe to repeat: see `unique` and `relays`.
* Unique keys deduplicate or serialise jobs: see `unique` and `sequencing`.
"""
