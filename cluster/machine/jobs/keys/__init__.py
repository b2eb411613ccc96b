"""The three kinds of keys that jobs and submissions can have.

* Limit keys, such as `customer=42`, group jobs for limits: see `limit_key_table`.
* Idempotency keys make a submission safe to repeat: see `unique_and_idempotency_keys` and
  `outbox_deduplication`.
* Unique keys deduplicate or serialise jobs: see `unique_and_idempotency_keys` and
  `in_order_and_debounce`.
"""
