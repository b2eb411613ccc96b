"""A node's account of its memory and disk: what holds the space, and when it will be full.

* `object_sizes` estimates the size of any Python object from a sample.
* `state_sizes` applies that to the tables of the state, by the kinds that resource types declare.
* `account` adds the node's files, and reports the result to admission, status and metrics.

Nothing here is replicated, and no reducer counts bytes, so jobs pay nothing for the account.
"""
