"""Repairs by hand: retry, replay, merge, clone, undo, workflow retry, rerun and backfill.

A repair runs recorded work again. Another system ignores a request with an old idempotency key,
and performs a request with a new key. Either can be wrong: a new key charges twice, and an old key
ships an order whose charge was refunded. A refund and a notification leave the same journal, so the
cluster cannot choose. The rules for keys are therefore frozen, and every repair shows its facts.

Life of a repair
----------------

1. Decide. The leader reads its state between two log entries. For each durable function it finds an
   obstacle, or makes a `Decision`: a `Trim` with the changes to the journal, and a checksum of all
   that it has read, including calls and undos (`job_plans`, `undo_plans`). For a workflow it
   also selects the steps (`step_selection`, `workflow_plans`). The command of a clone contains the
   copied records, so its `Trim` needs no checksum.
2. Describe. `journal_preview` compares the journal before and after that `Trim`, as a worker would
   read both. It does not see the options that chose the `Trim`, so the preview cannot follow other
   rules than the repair. `new_jobs` describes work that a new job repeats. `preview` collects the
   rows, and derives the warnings and a digest from them.
3. Confirm. A dry run ends here. So does a request whose `confirm` does not accept the preview.
   Without `confirm`, only a preview without warnings is accepted.
4. Apply. The command carries the decisions. The reducer compares the checksums, and carries out
   each `Trim` without consulting a rule. If a checksum differs, the leader returns to step 1, and
   a confirmation holds only if the preview is still the same (`job_repairs`, `workflow_plans`).

Invariants
----------

* Steps 1 to 3 change nothing.
* A preview describes only recorded work. Code may take another path, whose steps have new keys.
* Work whose journal is gone, or was not read, is marked `key_unknown`.
* Only callers who may read a job's payload see the names of its steps.

Where a rule belongs
--------------------

`machine.reducers.journals.steps_kept_on_retry` and `retry_obstacles` have frozen rules. The
leader starts from them, but they must not change, because reducers apply them to commands without a
decision. Change a rule in this package instead, which needs no feature level. Apart from old logs,
a reducer still applies those rules to:

* a failed call that its retried caller makes again. The result depends on the call's arguments,
  which do not exist when the leader decides the repair;
* the functions of kept items, which get a plain retry when their setup has run again;
* the selection of steps in a running workflow, whose progress would outdate every decision, unless
  the user has confirmed one particular preview;
* template rollbacks, and the decisions beyond `DECISION_BYTES_MAX` of one workflow command.
"""
