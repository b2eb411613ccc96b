"""/v1/cluster/members: adding, removing and replacing nodes of a running cluster."""

from collections.abc import Callable, Sequence

from ...errors import Conflict, HistoryAtRisk, NotCaughtUp, NotFound, ResultTimeout
from ...wire.cluster import MemberRequest, MembersAnswer, MemberView, NodeReload, ReloadAnswer
from ...wire.scrubs import ScrubStatus
from ..connection import sync_async_bridge
from ..durations import Duration, to_seconds
from ..transport import Consistency
from .base import Resource

POLL_SECONDS = 0.1
SCRUB_POLL_SECONDS = 1.0
SILENT_S = 2.0  # A running node connects within this time.


class Members(Resource[MemberView]):
    """Manages the cluster's members. A member's id is its Raft address (host:port)."""

    path, view = "cluster/members", MemberView

    async def list(self, *, consistency: Consistency | None = None) -> Sequence[MemberView]:
        """Returns all members, both voters and learners."""
        params = {"consistency": consistency}
        return (
            await self._request(MembersAnswer, "GET", "/v1/cluster/members", params=params)
        ).members

    async def add(self, member_id: str, *, learner: bool = False) -> Sequence[MemberView]:
        """Adds a node that is, or will be, started with `--join`, or promotes a learner. Raises
        Conflict if it is already a member, or if another membership change is in progress."""
        body = MemberRequest(member_id, learner)
        path = "/v1/cluster/members"
        return (await self._request(MembersAnswer, "POST", path, body, replayable=False)).members

    async def remove(
        self,
        member_id: str,
        *,
        force: bool = False,
        timeout: Duration = 60.0,
        on_risk: Callable[[HistoryAtRisk], None] | None = None,
    ) -> Sequence[MemberView]:
        """Removes a node permanently and returns the remaining members.

        If only this node stores some finished jobs, the call waits for other nodes to copy them.

        Args:
            force: Remove the node at once and lose those jobs.
            timeout: How long to wait while the copying makes no progress.
            on_risk: Called during the wait, with the error that counts the remaining jobs.

        Raises:
            NotFound: The node is not a member.
            HistoryAtRisk: The copying has stalled or is impossible.
        """
        params = {"force": "true"} if force else None
        fewest_entries, deadline = -1, 0.0
        while True:
            try:
                path = self._item_path(member_id)
                response = await self._request(
                    MembersAnswer, "DELETE", path, params=params, replayable=False
                )
                return response.members
            except HistoryAtRisk as risk:
                if fewest_entries < 0 or risk.entries < fewest_entries:
                    fewest_entries, deadline = (
                        risk.entries,
                        sync_async_bridge.now() + to_seconds(timeout),
                    )
                if not risk.is_passing or sync_async_bridge.now() >= deadline:
                    raise
                if on_risk is not None:
                    on_risk(risk)
            await sync_async_bridge.sleep(POLL_SECONDS)

    async def wait_voting(
        self,
        member_id: str,
        timeout: Duration = 60.0,
        *,
        on_silence: Callable[[str], None] | None = None,
    ) -> MemberView:
        """Waits until the member is a voter. Raises NotCaughtUp after `timeout`, or at once if its
        disk is full. `on_silence` is called once with a message if the member is unreachable."""
        started_at = sync_async_bridge.now()
        deadline = started_at + to_seconds(timeout)
        while True:
            member = next((m for m in await self.list() if m.id == member_id), None)
            if member is None:
                raise NotFound(f"the node {member_id} is not a member of the cluster")
            if member.standing == "voter":
                return member
            if member.disk_full:
                raise NotCaughtUp(
                    f"the node {member_id} cannot catch up with the Raft log, because its disk is "
                    "full: free space there, and the node becomes a voter once it has caught up"
                )
            if sync_async_bridge.now() >= deadline:
                raise NotCaughtUp(
                    f"the wait timed out, and the added node {member_id} is not a voter yet: "
                    "check that it was started with an empty data folder, --join and --peers, and "
                    "read its log output"
                )
            if (
                on_silence is not None
                and not member.connected
                and sync_async_bridge.now() > started_at + SILENT_S
            ):
                on_silence(
                    f"{member_id} cannot be reached yet: if it is not running, check its "
                    "output for the reason, such as a full disk"
                )
                on_silence = None
            await sync_async_bridge.sleep(POLL_SECONDS)

    async def replace(
        self,
        old: str,
        new: str,
        timeout: Duration = 60.0,
        *,
        on_risk: Callable[[HistoryAtRisk], None] | None = None,
        on_silence: Callable[[str], None] | None = None,
    ) -> Sequence[MemberView]:
        """Adds `new`, waits until it votes, and removes `old`. An interrupted call can be
        repeated. Raises Conflict, and changes nothing, if both addresses are the same."""
        if old == new:
            raise Conflict(
                f"{old} cannot replace itself, and nothing was changed. For a successor at the "
                f"same address, run `quorate cluster remove {old}`, start the successor with an "
                f"empty data folder and --join, and run `quorate cluster add {new}`",
                code="already_member",
                status=409,
            )
        try:
            await self.add(new)
        except Conflict as error:
            if error.code != "already_member":
                raise
        await self.wait_voting(new, timeout, on_silence=on_silence)
        try:
            return await self.remove(old, timeout=timeout, on_risk=on_risk)
        except NotFound:
            return await self.list()

    async def reload(self) -> Sequence[NodeReload]:
        """Has every member read its configuration again, and returns the outcome for each. A member
        that fails does not raise an exception, but has an `error`."""
        answer = await self._request(ReloadAnswer, "POST", "/v1/cluster/reload", replayable=False)
        return answer.nodes

    async def scrub_status(self) -> ScrubStatus:
        """Returns up to which erasure each member's disk, and the large files, are clean."""
        params = {"consistency": "linearizable"}  # An old state would lack the last erasure.
        return await self._request(ScrubStatus, "GET", "/v1/cluster/scrub", params=params)

    async def wait_scrubbed(self, timeout: Duration = 7200.0) -> ScrubStatus:
        """Waits until the data of all erasure requests before this call has left all members and
        large files. After `timeout`, raises ResultTimeout with the places that are not clean."""
        deadline = sync_async_bridge.now() + to_seconds(timeout)
        status = await self.scrub_status()
        wanted = status.last_erasure
        request = status.last_request
        while status.clean_to < wanted or status.requests_clean_to < request:
            if status.last_erasure < wanted:
                raise Conflict(f"a failover or a restore has lost erasure {wanted}: erase again")
            if status.last_request < request:
                raise Conflict("a failover or a restore has lost an erasure request: erase again")
            if sync_async_bridge.now() >= deadline:
                places = [
                    each
                    for each in status.places()
                    if (each.clean_to or 0) < wanted or (each.requests_clean_to or 0) < request
                ]
                reasons = "; ".join(f"{each.id}: {each.activity}" for each in places)
                subject = f"erasure {wanted}" if status.clean_to < wanted else f"request {request}"
                raise ResultTimeout(
                    f"the wait timed out, and the scrub of {subject} continues ({reasons})"
                )
            await sync_async_bridge.sleep(SCRUB_POLL_SECONDS)
            status = await self.scrub_status()
        return status
