"""The replicated state machine, which holds all live jobs, schedules, workers and keys.

`apply(state, batch)` is the only way to change the `State`. It runs one *reducer* (handler) for
each command of a log entry, and returns results and `Effects`. `views` reads the state for the API,
and `snapshot` saves and loads it.

The code has two tiers. `stored` lies below the `State`, and defines the rows, tables and commands.
`reducers` lies above it, and has the functions that change or read it.

Invariants: nothing in this package reads a clock, draws a random number or does I/O, and a refused
command returns a `Rejected` value instead of raising. Nodes that apply the same batches therefore
hold the same state, and a replay of the log is exact.
"""
