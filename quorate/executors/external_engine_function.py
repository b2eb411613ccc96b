"""Runs a task's function on an external engine, such as a container, a pod or Ray. It uses the
engine's built-in task to start a Python program that imports and calls the function."""

import sys
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from ..application.context import GetContext
from ..application.tasks import Task
from ..clients.payloads import PayloadWithTypes
from ..clients.values.codec import types_of
from ..clients.values.comparison import SCALARS
from ..errors import PayloadInvalid, TaskDefinitionError
from .base import Executor, Tools
from .process_child import find

PROGRAM = ("-m", "quorate.delegation.inside")  # Arguments for the Python interpreter on the engine.


class DelegatedFunction(Executor):
    """Runs one task's function on an engine. `job` creates the executor of the engine's built-in
    task."""

    # The program has checked and encoded its result, and the engine returns the parsed JSON.
    _safe_result_types = SCALARS | {list, dict}

    def __init__(self, task: Task[Any], tools: Tools, job: Callable[[Tools], Any]) -> None:
        module = task.function.__module__
        task_module = sys.modules.get(module)
        if (
            module == "__main__"
            or task_module is None
            or find(vars(task_module), task.name) is not task
        ):
            raise TaskDefinitionError(
                f"task {task.name} runs on an external engine, which must find it by "
                f"importing {module}: define it at the top level of a module, not in the "
                "main script or inside a function"
            )
        engine = job(tools)
        engine.needs_result = True
        self.staying = engine.staying
        self._engine_executor: Executor = engine
        self._signature = task.signature()
        program = [*PROGRAM, module, task.name]
        if "image" in task.runs_in:  # Override the image's own entrypoint.
            self._base_request = {"entrypoint": "python", **task.runs_in, "command": program}
        else:
            self._base_request = {**task.runs_in, "command": ["python", *program]}

    def start(self, payload: bytes, get_context: GetContext) -> Awaitable[Any]:
        """Starts the program. The payload is passed as unchanged text, because its whitespace
        carries flags (see `wire.parsing.encoded_attributes`)."""
        if isinstance(payload, PayloadWithTypes) and payload.types:
            self._require_annotations(payload)
        request = {**self._base_request, "payload": bytes(payload).decode()}
        return self._engine_executor.start(msgspec.json.encode(request), get_context)

    def _require_annotations(self, payload: PayloadWithTypes) -> None:
        """The program gets no stored types, so the annotations must restore the same values."""
        plain = self._signature.bind(payload)
        typed = dict(plain)
        self._signature.restore(typed, payload)
        for name, value in typed.items():
            if types_of(value) != types_of(plain[name]):
                raise PayloadInvalid(
                    f"the argument `{name}` would reach the external engine as plain JSON. "
                    "Annotate the parameter with its type, and send times in UTC"
                )
