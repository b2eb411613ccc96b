"""What did happen: the kept log applied once more, in a process of its own, to find out who changed
what, and when a trouble began.
"""
