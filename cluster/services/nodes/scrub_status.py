"""Shows up to which erasure each member's disk is clean."""

from collections import Counter, deque

from cluster.actors.node_parts import NodeParts
from cluster.consensus.network.message_format import ScrubReport
from cluster.consensus.read_only_views import log_scrub_of
from cluster.machine.reducers.erasures.views import erasures, last_request
from cluster.machine.state import State
from cluster.machine.stored.erasures.rows import CleanedStore
from cluster.machine.stored.erasures.tables import CleanedStores
from cluster.raft_state import RaftState
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.times import time_field
from cluster.services.erasures.erasing import visible_erasures
from quorate.wire.scrubs import ErasureTime, MemberScrub, ScrubStatus, StoreScrub

ERASURES_SHOWN = 1_000
SILENT = "not answering: start the node, or remove it and destroy its data folder"


async def scrub_status(node: NodeParts) -> ScrubStatus:
    raft = node.raft
    reports = await _reports(raft)
    table = erasures(raft.state)
    request = last_request(raft.state)
    members = [_member(raft.state, name, report) for name, report in reports.items()]
    clean_ms = 0
    if not table.awaiting_files and all(each.activity == "clean" for each in members):
        times = [each.clean_ms for each in reports.values() if each is not None]
        if all(times):  # The record of a scrub by an earlier release has no time.
            times += (row.at_ms for row in raft.state.tables[CleanedStores].rows())
            clean_ms = max(times, default=0)
    latest = deque(visible_erasures(node, 0), ERASURES_SHOWN)
    return ScrubStatus(
        last_erasure=table.last_number,
        clean_to=min([table.files_deleted_to, *(each.clean_to or 0 for each in members)]),
        large_files_clean_to=table.files_deleted_to,
        members=members,
        last_request=request.number,
        last_request_at=time_field(request.at_ms),
        requests_clean_to=min([request.number, *(each.requests_clean_to or 0 for each in members)]),
        clean_at=time_field(clean_ms),
        stores=_stores(raft.state),
        erasures=[ErasureTime(row.number, time_field(row.at_ms)) for row in latest],
    )


async def _reports(raft: RaftState) -> dict[str, ScrubReport | None]:
    log_scrub = log_scrub_of(raft.consensus)
    if log_scrub is None:
        return {}  # The nodes of the test kit have no files.
    reports = await log_scrub.reports.ask()
    reports[raft.node_id] = log_scrub.reports.own()
    return {each: reports.get(each) for each in sorted(raft.consensus.members().ids)}


def _member(state: State, member_id: str, report: ScrubReport | None) -> MemberScrub:
    if report is None:
        return MemberScrub(member_id, None, SILENT)
    activity = report.activity or "waiting to catch up with a leader"
    has_all_requests = report.requests_clean_to >= last_request(state).number
    if has_all_requests and report.clean_to >= erasures(state).last_number:
        activity = "clean"
    return MemberScrub(
        member_id, report.clean_to, activity, report.requests_clean_to, time_field(report.clean_ms)
    )


def _stores(state: State) -> list[StoreScrub]:
    waiting = erasures(state).awaiting_files.values()
    pending = Counter(each.rpartition("/")[0] for row in waiting for each in row.files)
    cleaned = {row.address: row for row in state.tables[CleanedStores].rows()}
    stores = []
    for address in sorted({*pending, *cleaned}):
        row = cleaned.get(address) or CleanedStore(address, "unknown", 0)
        store = StoreScrub(
            address=None if PRINCIPAL.get().tenant else address,
            versioning=row.versioning,
            pending_files=pending[address],
            clean_at=time_field(0 if pending[address] else row.at_ms),
        )
        stores.append(store)
    return stores
