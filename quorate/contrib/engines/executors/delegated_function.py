"""Runs the function of a task in a container or pod, or at Ray: as the built-in task of that name
would, with a program that finds the function there."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from ....application.context import GetContext
from ....application.tasks import Task
from ....errors import TaskDefinitionError
from ....executors.base import Executor, Tools
from ....executors.process_child import find
from .delegated import Delegated

PROGRAM = ("-m", "quorate.delegation.inside")  # of the Python that is there


class DelegatedFunction(Executor):
    """`job`: the executor of the built-in task."""

    def __init__(self, task: Task[Any], tools: Tools, job: Callable[[Tools], Delegated]) -> None:
        module = task.function.__module__
        found = sys.modules.get(module)
        if module == "__main__" or found is None or find(vars(found), task.name) is not task:
            raise TaskDefinitionError(
                f"task {task.name} runs elsewhere, where it has to be found by importing {module}: "
                "define it in a module, not in the program itself or a function"
            )
        self._job = job(tools)
        self._job.needs_result = True
        self.staying = self._job.staying
        program = [*PROGRAM, module, task.name]
        if "image" in task.runs_in:  # it may have a program of its own
            self._asked = {"entrypoint": "python", **task.runs_in, "command": program}
        else:
            self._asked = {**task.runs_in, "command": ["python", *program]}

    def start(self, payload: bytes, get_context: GetContext) -> Awaitable[Any]:
        """The payload is read there, as it stands: blanks at its end say how it was given."""
        asked = {**self._asked, "payload": bytes(payload).decode()}
        return self._job.start(msgspec.json.encode(asked), get_context)
