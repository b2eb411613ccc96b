"""The application with all its tasks, as workers import it."""

from chaos.long_waits import async_tasks, plain_tasks
from chaos.long_waits.declarations import app

__all__ = ["app", "async_tasks", "plain_tasks"]
