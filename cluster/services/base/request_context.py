"""What the API knows about the current request, for the services that read job ids."""

from collections.abc import Mapping
from contextvars import ContextVar

from cluster.actors.node_parts import NodeParts

# The node's parts during a request, with which `job_id_of` reads public ids.
CURRENT_NODE = ContextVar[NodeParts | None]("current_node", default=None)
# The jobs of the Celery tasks that a request names, by task id.
TASK_JOBS = ContextVar[Mapping[str, int] | None]("task_jobs", default=None)
