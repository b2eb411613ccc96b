"""Durable functions: tasks whose steps are saved, and which can wait without occupying a worker.

`DurableMethods` (context_methods.py) is the API on `Context`. It delegates to one `Function`
(function_attempt.py) per attempt, which reads the `StepJournal` and writes to a `Store`. A *move*
is one request to the store, and has a type for each kind (quorate/wire/moves.py). A `TaskScope`
tracks the function's asyncio tasks (its *branches*) and timers. The `Sequencer` (replay_order.py)
delivers its *inputs*: results, expired timers and the job's cancellation. `OpenWaits` suspends a
function that only waits, and a later attempt replays it.

`Function` builds its helpers. Give a new helper the parts that it needs, such as the journal, the
`AttemptStatus` or `send_move`, instead of the whole `Function`.

The states of a call (`OpenCall.state`):

    held ---> running ---> ready ---> returns or raises
      |        ^   |         ^
      |        |   v         |
      +-----> waiting -------+        A call with a saved result goes from held to ready.

* **held**: the call has had no effect. New work waits here until the sequencer admits it. A call
  that an earlier attempt cut off waits here until the code cancels it again.
* **running**: a step runs, or its result is being saved.
* **waiting**: the call waits for a time or for the cluster. All that it needs is in the journal.
* **ready**: its result is saved, and waits for its turn.

The code can cancel a call in any state. That is saved as a *decision*, as is an expired timer.

Invariants:

* Calls are identified by name. Only equal calls may share one (repeated_names.py).
* A result is saved before the code receives it, and the code always receives the decoded copy.
* The code gets one input at a time and in journal order, so a race always has the same winner.
* New work starts only when no saved input can be delivered and all decisions are saved. If it would
  skip saved work, the replay stops (replay_rule.py).
* A result that is refused after its step has run stops the job (refused_results.py). So does
  the function's own result (refused_task_results.py).
* A wait that the code has changed or removed consumes nothing (changed_waits.py).
* The job's cancellation is raised after the saved work has been replayed (job_cancellation.py).
* A function is suspended only while all its calls are waiting.
* An interrupted attempt starts no call and has no outcome.
* A step never runs concurrently with itself within an attempt.
"""
