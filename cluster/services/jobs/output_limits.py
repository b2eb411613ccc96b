"""Checks job outputs against the size and nesting limits, however the result is reported."""

from typing import NamedTuple

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_envelopes import parent_tenant
from cluster.machine import views
from cluster.machine.reducers.workflows.views import is_output_consumed, is_output_inspected
from cluster.raft_state import RaftState
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.errors import ProblemError
from cluster.services.base.job_ids import unknown_job
from cluster.services.store.name_prefixes import file_prefixes_of
from quorate.wire.parsing.nesting_depth import NESTED_MAX, is_too_deep_if_json
from quorate.wire.workers import OutputLimitAnswer

TOO_LARGE = "output_too_large"
TOO_DEEP = "output_too_deep"
CONSUMED_OUTPUT_BYTES_MAX = 4 << 20  # for an output that a later workflow step receives
# Larger outputs go to the worker's external store, unless the cluster must read them.
REFERENCE_FROM_BYTES = 1 << 20


class OutputRejection(NamedTuple):
    """The reason why an output is rejected."""

    code: str
    message: str


def output_rejection(output: bytes | None, bytes_max: int) -> OutputRejection | None:
    """Returns the reason to reject an output, or None if the output is acceptable."""
    if output is None:
        return None
    if len(output) > bytes_max:
        message = f"the output has {len(output)} bytes; {bytes_max} are allowed (output_max_bytes)"
        advice = "return a smaller value, or start a Python worker with --large-outputs"
        return OutputRejection(TOO_LARGE, f"{message}: {advice}")
    if is_too_deep_if_json(output):
        return OutputRejection(
            TOO_DEEP, f"the output is nested too deeply: {NESTED_MAX} levels are allowed"
        )
    return None


class OutputChecker(NamedTuple):
    """Checks the outputs of running jobs. An output that a later workflow step receives, such as a
    list of 100,000 items, has a higher limit."""

    raft: RaftState
    bytes_max: int

    def fault_of(self, job_id: int, output: bytes | None) -> OutputRejection | None:
        fault = output_rejection(output, self.bytes_max)
        if fault is None or fault.code != TOO_LARGE:
            return fault
        return output_rejection(output, self.bytes_max_of(job_id))

    def bytes_max_of(self, job_id: int) -> int:
        if is_output_consumed(self.raft.state, job_id):
            return max(self.bytes_max, CONSUMED_OUTPUT_BYTES_MAX)
        return self.bytes_max

    def offload_threshold(self, job_id: int) -> int:
        """Returns the size above which the worker should store the output externally."""
        if is_output_inspected(self.raft.state, job_id):
            return CONSUMED_OUTPUT_BYTES_MAX
        if is_output_consumed(self.raft.state, job_id):
            return REFERENCE_FROM_BYTES
        return min(self.bytes_max, REFERENCE_FROM_BYTES)


def output_limit(node: NodeParts, job_id: int, *, can_encrypt: bool) -> OutputLimitAnswer:
    """Says from which size a job's worker stores the output externally, and how."""
    raft = node.raft
    view = views.job(raft.state, job_id)
    if view is None or not PRINCIPAL.get().sees(view.spec.queue):
        raise unknown_job(job_id)
    outputs = OutputChecker(raft, node.settings.output_max_bytes)
    tenants = node.data_keys.owner_of(view.spec.queue), parent_tenant(view.payload)
    encrypt = node.data_keys.encrypts_files(*tenants)
    if encrypt and not can_encrypt:
        raise ProblemError(
            "conflict",
            "the job's tenant is encrypted, and this worker cannot encrypt large outputs: upgrade "
            "the worker, and install quorate-scheduler[secrets] there",
        )
    mark = file_prefixes_of(node).own
    threshold, bytes_max = outputs.offload_threshold(job_id), outputs.bytes_max_of(job_id)
    return OutputLimitAnswer(threshold, mark, encrypt, bytes_max)
