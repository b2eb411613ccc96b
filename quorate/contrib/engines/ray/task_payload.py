"""The payload of the task `ray`, and the submission that is built from it."""

import re
import shlex
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from ..base import GRACE_SECONDS, GRACE_SECONDS_MAX, EngineRefused

# Ray also passes all variables together in one variable, which Linux limits to 128 KiB.
VARIABLES_BYTES_MAX = 100_000
JSON_VARIABLES = ("QUORATE_PAYLOAD", "QUORATE_CHECKPOINT", "QUORATE_METADATA")
# A variable whose value is "$", because Ray has no escape for one. Ray sets variables in the order
# of their names, so this name starts with a digit.
DOLLAR = "0_QUORATE_DOLLAR"
_DROPPED = re.compile(r"\$\{[A-Z0-9_]+\}")  # Ray deletes this even after the expansion.


class RayPayload(msgspec.Struct, forbid_unknown_fields=True):
    """The payload of the task `ray`.

    `command` is a shell line, or a list with a program and its arguments. `cpu`, `gpus` and
    `resources` are reserved for that program, in addition to what its Ray tasks request.
    `runtime_env` is passed to Ray. The program receives `payload` from `quorate.attach()`.
    """

    command: str | Annotated[list[str], Meta(min_length=1)]
    env: dict[str, str] = {}
    runtime_env: dict[str, Any] = {}
    cpu: Annotated[float, Meta(gt=0)] | None = None
    gpus: Annotated[float, Meta(gt=0)] | None = None
    resources: dict[str, float] = {}
    stop_seconds: Annotated[float, Meta(ge=0, le=GRACE_SECONDS_MAX)] = GRACE_SECONDS
    payload: Any = None
    job: Any = None  # The cluster adds it to a job that follows another job.

    def __post_init__(self) -> None:
        if not self.command:
            raise ValueError("the field `command` of a Ray job must not be empty")
        if not isinstance(self.runtime_env.get("env_vars", {}), dict):
            raise ValueError("runtime_env.env_vars must be an object")
        for name, value in self.env.items():
            if _DROPPED.search(value):
                raise ValueError(
                    f"env.{name} contains ${{...}}, which Ray cannot pass unchanged. Put the value "
                    "into payload, or into runtime_env.env_vars if Ray should expand it."
                )


def _escaped(value: str) -> str:
    return value.replace("$", f"${{{DOLLAR}}}")


def build_submit_request(
    asked: RayPayload, name: str, environment: Mapping[str, str]
) -> dict[str, Any]:
    """Builds the request. Raises EngineRefused if the variables are too large for Ray."""
    entrypoint = asked.command if isinstance(asked.command, str) else shlex.join(asked.command)
    # Ray expands $NAME in values. JSON has an escape of its own for the dollar sign.
    quorate_variables = {
        key: value.replace("$", r"\u0024") if key.startswith(JSON_VARIABLES) else _escaped(value)
        for key, value in environment.items()
    }
    variables = {
        **quorate_variables,
        "RAY_JOB_STOP_WAIT_TIME_S": str(round(asked.stop_seconds)),
        **asked.runtime_env.get("env_vars", {}),
        **{key: _escaped(value) for key, value in asked.env.items()},
    }
    if any(DOLLAR in str(value) for value in variables.values()):
        variables = {DOLLAR: "$", **variables}
    if (size := len(msgspec.json.encode(variables))) > VARIABLES_BYTES_MAX:
        raise EngineRefused(
            f"The payload and the variables take {size} bytes, but a Ray job can receive at most "
            f"{VARIABLES_BYTES_MAX}. Store the data where the program can read it, and submit its "
            "address."
        )
    submission = {
        "entrypoint": entrypoint,
        "submission_id": name,
        "runtime_env": {**asked.runtime_env, "env_vars": variables},
        "metadata": {"quorate_job": environment["QUORATE_JOB_ID"]},
        "entrypoint_num_cpus": asked.cpu,
        "entrypoint_num_gpus": asked.gpus,
        "entrypoint_resources": asked.resources or None,
    }
    return {key: value for key, value in submission.items() if value is not None}
