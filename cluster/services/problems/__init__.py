"""The list of problems, which feeds the dashboard's *Needs attention* and `quorate problems`.

No problem is stored. A *survey* derives findings from the state and from the leader's memory, so a
problem ends with its cause. All callers share one survey, and each gets the findings that its API
key may see.

To add a kind of problem, describe it in `kinds`, and yield its `Finding` from a source that
`survey` runs.
"""
