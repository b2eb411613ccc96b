"""Pure decisions of the leader, such as what may start, when to retry and when a schedule fires.

The log holds the results and not the formulas, so any release may change the formulas. Time and
randomness are passed as arguments. Nothing here does I/O or holds replicated state.
"""
