"""A node's account of its memory and disk: what holds the space, and when it will be full.

* `object_sizes` estimates the size of any Python object from a sample.
* `state_sizes` applies that to the tables of the state, by the kinds that resource types declare.
  It also estimates the memory that accepted jobs will need if they fail.
* `account` adds the node's files, and reports the result to the gate, the status and the metrics.
* `room_gate` refuses commands on a full node, by what `command_growth` declares for each.
* `space_duties` slows down accepted work on a full node, and evicts finished workflows.

The account is not replicated, and no reducer counts bytes, so jobs pay nothing for it.
"""
