"""Durable functions: tasks whose steps are saved, and which can wait without occupying a worker.

`DurableMethods` (context_methods.py) is the API on `Context`. It delegates to one `Function`
(function_attempt.py) per attempt, which reads the step journal (`StepJournal`) and writes to a
`Store`. `OpenWaits` suspends a function that only waits: the function *leaves* its worker,
and a later attempt replays it. A *move* is one request to the store, such as saving a result or
opening a wait.

Invariants:

* Steps are identified by name, never by position.
* A result is saved before the code receives it, and the code always receives the decoded copy.
* A replay delivers results in their saved order, so a race has the same winner in every attempt.
* A step never runs concurrently with itself within an attempt.
"""
