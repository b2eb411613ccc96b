"""Request and response types for secrets, which jobs refer to by name."""

from typing import Annotated

from msgspec import UNSET, Meta, UnsetType, field

from .base import Answer, Request, Time
from .cross_field_rules import FieldRules, at_least_one
from .jobs import AttemptNumber
from .parsing.stored_secret_references import (
    BOUND_TASKS_MAX,
    SECRET_BYTES_MAX,
    SECRET_CHARACTERS_MIN,
)

ALL_TASKS = "*"
BoundTask = Annotated[
    str,
    Meta(
        pattern=r"^(\*|[^*]+)$",
        max_length=200,
        description="The name of a task, or * for every task; patterns are not supported.",
    ),
]


class SecretRequest(Request):
    """A field that is left out keeps its stored value. A new secret needs both fields."""

    RULES = FieldRules(
        at_least_one("value", "tasks", message="give `value`, `tasks`, or both", at="/value")
    )

    value: (
        Annotated[
            str,
            Meta(
                description="8 characters to 16 KiB. A shorter value could not be masked in logs.",
                extra_json_schema={
                    "minLength": SECRET_CHARACTERS_MIN,
                    "maxLength": SECRET_BYTES_MAX,
                },
            ),
        ]
        | UnsetType
    ) = UNSET
    tasks: (
        Annotated[
            list[BoundTask],
            Meta(
                max_length=BOUND_TASKS_MAX,
                description='The tasks that may use the secret: ["*"] is every task, [] is none.',
            ),
        ]
        | UnsetType
    ) = UNSET


class SecretView(Answer):
    """A stored secret. Its value cannot be read back; only workers get it, with a job. `tasks` are
    the tasks that may use the secret, ["*"] if it is not bound."""

    name: str
    changed_at: Time | None = None
    tasks: list[str] = field(default_factory=lambda: [ALL_TASKS])


class JobSecretsRequest(Request):
    attempt: AttemptNumber


class JobSecretsAnswer(Answer):
    """The value of each secret that the payload refers to. A `secret://name` that is not listed
    here is ordinary text."""

    values: dict[str, str] = {}
