"""A task's arguments: how they are described, bound, compared with other code, and saved.

* function_signatures.py turns a call into a payload, and payload_binding.py turns it back.
* contracts.py describes the parameters to the cluster. argument_fit.py decides whether a payload
  that was written for one contract fits other code.
* fixed_arguments.py gives every attempt the same defaults. saved_arguments.py stores them.

Invariants:

* Only `clients/values/type_structure.py` reads the names, aliases and defaults of a class's fields.
  It belongs to the layer below, because the codec for results needs it too.
* Contracts, shapes and digests are stored. For unchanged code, they are equal in every release.
"""
