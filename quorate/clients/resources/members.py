"""/v1/cluster/members: adding, removing and replacing nodes of a running cluster."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ...errors import Conflict, HistoryAtRisk, NotCaughtUp, NotFound
from ...wire.cluster import MemberRequest, MembersAnswer, MemberView
from ..connection import blocking
from ..durations import Duration, to_seconds
from ..transport import Consistency
from .base import Resource

POLL_SECONDS = 0.1
SILENT_S = 2.0  # a node that runs is connected by then


class Members(Resource[MemberView]):
    """The nodes of the cluster by their Raft addresses (host:port)."""

    path, view = "cluster/members", MemberView

    async def list(self, *, consistency: Consistency | None = None) -> Sequence[MemberView]:
        """Every member, voting or not."""
        params = {"consistency": consistency}
        return (await self._ask(MembersAnswer, "GET", "/v1/cluster/members", params=params)).members

    async def add(self, member_id: str, *, learner: bool = False) -> Sequence[MemberView]:
        """Lets a node in, which is (or will be) started with `--join`. Conflict when it is a member
        already, or while another change is under way."""
        body = MemberRequest(member_id, learner)
        path = "/v1/cluster/members"
        return (await self._ask(MembersAnswer, "POST", path, body, replayable=False)).members

    async def remove(
        self,
        member_id: str,
        *,
        force: bool = False,
        timeout: Duration = 60.0,
        on_risk: Callable[[HistoryAtRisk], None] | None = None,
    ) -> Sequence[MemberView]:
        """Takes a node out for good; NotFound when it is no member.

        As long as it alone has some finished jobs, waits for the others to fetch them, and tells
        `on_risk` how many are left. HistoryAtRisk when they come no further for `timeout`, or have
        nobody to fetch them from. With `force` these jobs are lost instead, at once."""
        params = {"force": "true"} if force else None
        least, give_up_at = -1, 0.0
        while True:
            try:
                path = self._at(member_id)
                found = await self._ask(
                    MembersAnswer, "DELETE", path, params=params, replayable=False
                )
                return found.members
            except HistoryAtRisk as risk:
                if least < 0 or risk.entries < least:
                    least, give_up_at = risk.entries, blocking.now() + to_seconds(timeout)
                if not risk.is_passing or blocking.now() >= give_up_at:
                    raise
                if on_risk is not None:
                    on_risk(risk)
            await blocking.sleep(POLL_SECONDS)

    async def wait_voting(
        self,
        member_id: str,
        timeout: Duration = 60.0,
        *,
        on_silence: Callable[[str], None] | None = None,
    ) -> MemberView:
        """Returns once the member votes. NotCaughtUp after `timeout`, or at once if its disk is
        full. `on_silence` is told once that the member cannot be reached, if that takes long."""
        begun_at = blocking.now()
        give_up_at = begun_at + to_seconds(timeout)
        while True:
            found = next((m for m in await self.list() if m.id == member_id), None)
            if found is None:
                raise NotFound(f"{member_id} is not a member")
            if found.standing == "voter":
                return found
            if found.disk_full:
                raise NotCaughtUp(
                    f"{member_id} cannot catch up, as its disk is full: free space there, and it "
                    "votes as soon as it has the log"
                )
            if blocking.now() >= give_up_at:
                raise NotCaughtUp(
                    f"{member_id} does not vote yet: is it running, with an empty data folder, "
                    "--join and --peers? Its log says more"
                )
            if (
                on_silence is not None
                and not found.connected
                and blocking.now() > begun_at + SILENT_S
            ):
                on_silence(
                    f"{member_id} cannot be reached yet: if it does not run, its own output says "
                    "why, e.g. that its disk is full"
                )
                on_silence = None
            await blocking.sleep(POLL_SECONDS)

    async def replace(
        self,
        old: str,
        new: str,
        timeout: Duration = 60.0,
        *,
        on_risk: Callable[[HistoryAtRisk], None] | None = None,
        on_silence: Callable[[str], None] | None = None,
    ) -> Sequence[MemberView]:
        """Adds `new`, waits until it votes, removes `old` as `remove` does. Interrupted, it may be
        called again."""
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
