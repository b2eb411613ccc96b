"""The short form of a task's contract, which a job records and a worker compares with its own.

The manifest has the JSON Schemas. A job carries all that is needed to read its arguments, because
the cluster may never have seen its caller's version, or may have forgotten it.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta, Struct

# The error type of an attempt that a worker has refused before the function started.
ARGUMENTS_DO_NOT_FIT = "ArgumentsDoNotFit"
# Ends the message of a refusal if the worker could run the job by dropping a field.
READ_ELSEWHERE = "which another release reads"
ANY_KEYS = "*"  # In the path of a field, this stands for any number of keys.
CONTRACT_CHARACTERS_MAX = 1_000
# In a schema, this keyword names each class of a union that has several classes.
CLASS_KEYWORD = "x-class"

ContractText = Annotated[
    str,
    Meta(
        max_length=CONTRACT_CHARACTERS_MAX,
        description="Identifies the parameters of a task. The Python SDK sets it.",
    ),
]


class Contract(NamedTuple):
    """A contract, which is written as `digest;names;defaults;shapes`.

    Attributes:
        digest: The digest of the parameters and their schemas.
        names: The names of the arguments that the payload holds without a name.
        defaults: A digest for each field of a model that has a default, with that default.
        shapes: The classes of the arguments and their fields: see application/sender_shapes.py.
    """

    digest: str = ""
    names: tuple[str, ...] = ()
    defaults: tuple[str, ...] = ()
    shapes: str = ""

    @classmethod
    def parse(cls, text: str) -> Contract:
        digest, names, defaults, shapes, *_ = f"{text};;;".split(";")
        return cls(digest, tuple(names.split()), tuple(defaults.split()), shapes)

    @property
    def text(self) -> str:
        parts = self.digest, " ".join(self.names), " ".join(self.defaults), self.shapes
        return ";".join(parts).rstrip(";")


class FitCheck(Struct, frozen=True, omit_defaults=True, gc=False):
    """Tells a worker how to check a job's arguments. With `is_changed`, the job may have been
    written for other parameters, and `contract` is the job's own, if it has one. With `may_refuse`,
    the worker refuses a job that does not fit. Otherwise no other worker will run the job. With
    `is_accepted`, a deploy has accepted that, so the job must not wait for newer workers.

    For a job without a contract, `fields` has the paths that only other releases read. A worker
    that would drop one refuses the job if `needs_fields` is set, and otherwise logs a warning."""

    may_refuse: bool = False
    is_changed: bool = False
    contract: str = ""
    is_accepted: bool = False
    fields: tuple[str, ...] = ()
    needs_fields: bool = False
