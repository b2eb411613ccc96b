"""The three kinds of keys that jobs and submissions can have.

* Limit keys (`JobKey`), such as `customer=42`, group jobs for limits. They are in the side table
  `JobKeys` and not in job rows, so jobs with different keys can share a block.
* Idempotency keys make a submission safe to repeat: a `KeyRecord` stores the first result. Outbox
  relays number their batches instead (`outbox_deduplication`).
* Unique keys deduplicate or serialise jobs. A `UniqueRecord` names the one job or workflow that
  holds the key. If jobs with the same key run in order, the newest holds the key and waits for its
  predecessor through an ordinary dependency (`in_order_and_debounce`).
"""
