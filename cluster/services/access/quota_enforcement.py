"""Measures a tenant's usage and refuses requests that would exceed its quotas."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.proposals.quota_reservations import QuotaDemand, QuotaRefusal
from cluster.machine import views
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.reducers.tenants import views as tenants_views
from cluster.machine.stored.tenants.rows import Tenant
from cluster.services.access.principals import PRINCIPAL, Principal, prefix_for_tenant
from cluster.services.base.errors import ProblemError
from quorate.wire.tenants import SUBMISSIONS_MAX, quota_command

MINUTE_S = 60.0
UNLIMITED = COUNT_MAX
SHARED_MAX = 50  # The most alerts, and the most channels, per tenant.
TRIGGER_RESOURCES_MAX = 500  # The most check-ins, hooks or rules (each) per tenant.


class _PendingCounts:
    """The pending jobs of the tenants that have submitted since the log entry `index`."""

    def __init__(self) -> None:
        self.index = 0
        self.by_tenant: dict[str, int] = {}


def count_pending_jobs(node: NodeParts, tenant: str) -> int:
    """Counts the pending jobs in all queues of a tenant, once for each log entry. The count may
    lack the jobs of an entry that is being applied, whose quota is still reserved."""
    counts = node.singletons.of(_PendingCounts)
    if counts.index != (index := node.raft.applied_index):
        counts.index = index
        counts.by_tenant = {}
    if tenant not in counts.by_tenant:
        counts.by_tenant[tenant] = tenants_views.tenant_pending_count(node.raft.state, tenant)
    return counts.by_tenant[tenant]


def count_schedules(node: NodeParts, tenant: str) -> int:
    return views.schedule_count_under(node.raft.state, prefix_for_tenant(tenant))


def _quota_error(
    quota: str, maximum: int, usage_text: str, principal: Principal | None = None, remedy: str = ""
) -> ProblemError:
    tenant = (principal or PRINCIPAL.get()).tenant or NO_TENANT
    remedy = remedy or f"To raise the quota, run {quota_command(tenant, quota)}"
    return ProblemError(
        "quota_exceeded",
        f"the quota {quota} of {tenant} is {maximum}, and {usage_text}: nothing was stored. "
        f"{remedy}",
    )


def _note_refusal(node: NodeParts, tenant: str, quota: str, maximum: int, wanted: int) -> None:
    """Records a refusal for the list of problems."""
    refusal = QuotaRefusal(maximum, wanted, node.clock.monotonic_ms())
    node.quota_refusals[tenant, quota] = refusal


def jobs_quota(node: NodeParts, principal: Principal, count: int) -> QuotaDemand | None:
    """Returns the quota check for `count` more pending jobs, or None if the tenant has no such
    quota."""
    maximum = views.tenant(node.raft.state, principal.tenant).jobs_max

    def room() -> int:
        if (pending_count := count_pending_jobs(node, principal.tenant)) + count > maximum:
            _note_refusal(node, principal.tenant, "jobs", maximum, count)
            raise _quota_error(
                "jobs",
                maximum,
                f"{pending_count} jobs are pending, which leaves no room for {count} more",
                principal,
            )
        return maximum - pending_count

    return QuotaDemand(f"jobs {principal.tenant}", count, room) if maximum else None


@asynccontextmanager
async def reserve_schedule_quota(node: NodeParts) -> AsyncIterator[None]:
    """Reserves quota for one new schedule. Raises ProblemError if the tenant's quota is used up."""
    tenant = PRINCIPAL.get().tenant
    maximum = views.tenant(node.raft.state, tenant).schedules_max if tenant else 0

    def room() -> int:
        if (schedule_count := count_schedules(node, tenant)) >= maximum:
            _note_refusal(node, tenant, "schedules", maximum, 1)
            raise _quota_error(
                "schedules", maximum, f"the tenant already has {schedule_count} schedules"
            )
        return maximum - schedule_count

    if not maximum:
        yield
        return
    async with node.quota_reservations.reserved([QuotaDemand(f"schedules {tenant}", 1, room)]):
        yield


def require_schedule_quota(node: NodeParts, count: int) -> None:
    """Raises ProblemError if the caller's tenant has no room for this many new schedules."""
    tenant = PRINCIPAL.get().tenant
    maximum = views.tenant(node.raft.state, tenant).schedules_max if tenant else 0
    if count and maximum and (used := count_schedules(node, tenant)) + count > maximum:
        _note_refusal(node, tenant, "schedules", maximum, count)
        raise _quota_error("schedules", maximum, f"the tenant has {used}, and needs {count} more")


def require_below_count_limit(
    resource_name: str, name: str, names: Iterable[str], count_max: int = SHARED_MAX
) -> None:
    """Raises ProblemError if adding `name` would give the tenant more than `count_max` of these
    resources."""
    principal = PRINCIPAL.get()
    tenant_names = (
        {each for each in names if each.startswith(principal.prefix)} if principal.tenant else set()
    )
    if len(tenant_names) >= count_max and name not in tenant_names:
        usage = f"the tenant already has {len(tenant_names)} {resource_name}"
        remedy = f"This quota is fixed, so delete unused {resource_name}"
        raise _quota_error(resource_name, count_max, usage, remedy=remedy)


def default_submissions_max(tenant: str) -> int:
    """The default protects tenants from each other, so keys without a tenant have none."""
    return UNLIMITED if tenant == NO_TENANT else SUBMISSIONS_MAX


def submissions_max(row: Tenant) -> int:
    """Returns the most submissions that each key may send per minute."""
    return row.submissions_max or default_submissions_max(row.name)


class SubmissionQuotas:
    """Counts the submissions per key and the bytes per tenant in the current minute, on this
    leader."""

    def __init__(self) -> None:
        self._requests: defaultdict[str, int] = defaultdict(int)
        self._bytes: defaultdict[str, int] = defaultdict(int)
        self._window_end_s = 0.0

    def count(self, node: NodeParts, principal: Principal, size: int) -> None:
        """Counts a request of `size` bytes. Raises ProblemError if it exceeds this minute's
        quota."""
        self.require(node, principal, size)
        self.record_usage(principal, size)

    def require(self, node: NodeParts, principal: Principal, size: int, count: int = 1) -> None:
        """Raises ProblemError if `count` more requests, of `size` bytes in all, exceed a quota."""
        if not principal.id:
            return  # Callers without a key have no quota.
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._window_end_s:
            self._requests.clear()
            self._bytes.clear()
            self._window_end_s = now_s + MINUTE_S
        row = views.tenant(node.raft.state, principal.tenant or NO_TENANT)
        maximum = row.submissions_max or (SUBMISSIONS_MAX if principal.tenant else UNLIMITED)
        if self._requests[principal.quota_identity] + count > maximum:
            _note_refusal(node, row.name, "submissions_per_minute", maximum, count)
            raise self._rate_quota_error(
                "submissions_per_minute", maximum, principal, "this API key has reached that quota"
            )
        if row.bytes_max and (sent := self._bytes[principal.tenant]) + size > row.bytes_max:
            _note_refusal(node, row.name, "bytes_per_minute", row.bytes_max, size)
            detail = f"{sent} bytes were sent this minute, and this request has {size}"
            raise self._rate_quota_error("bytes_per_minute", row.bytes_max, principal, detail)

    def record_usage(self, principal: Principal, size: int, count: int = 1) -> None:
        if principal.id:
            self._requests[principal.quota_identity] += count
            self._bytes[principal.tenant] += size

    def refund(self, principal: Principal, size: int) -> None:
        """Reverses `record_usage` for a request that will be counted elsewhere."""
        if principal.id:
            self._requests[principal.quota_identity] -= 1
            self._bytes[principal.tenant] -= size

    def _rate_quota_error(
        self, quota: str, maximum: int, principal: Principal, usage_text: str
    ) -> ProblemError:
        problem = _quota_error(quota, maximum, usage_text, principal)
        problem.retry_after_s = round(self._window_end_s - asyncio.get_running_loop().time()) or 1
        return problem
