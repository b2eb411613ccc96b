"""The codec for arguments, results, step results and messages: a value arrives as it was sent, or
the sender is told.

The sender encodes the value, decodes the JSON as the receiver will, and compares the two
(codec.py, comparison.py). It compares a column at a time, such as one field of all records. If the
two differ, it adds markers for the member of a union and for unset pydantic fields (markers.py),
and compares again. If they still differ, it describes the value's types (value_types.py), which
travel in a field beside the JSON, and compares once more. A remaining difference is an error, and
so is a change of type that conversions.py does not list.
Stored types are described and restored by columns too (columns.py).
The sender of a message does not know the annotation, so its receiver checks too (messages.py).

Invariants:

* A value whose JSON has only one reading gets no marker.
* Classes come only from the receiver's annotation (type_structure.py), never from the JSON.
  Only the types of a step's result or a checkpoint, which a worker has written, may name a class.
* Markers are read only where the annotation names a class with fields or a union such as
  `UUID | str`, so never in a dict.
* pydantic's constraints and validators apply only to an annotation from `markers.validated`. They
  see the value that was sent, once, and what they change is no loss.
"""
