"""Moves a cluster to its standby region: the code behind `Client.switch_over` and
`Client.fail_over`. A failover asks each node separately, because the cluster has no leader then."""

import asyncio
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from ..errors import Conflict, NotCaughtUp, OutcomeUnknown, QuorateError, Unavailable
from .client import Client

View = dict[str, Any]

POLL_SECONDS = 0.1
# A lost region does not refuse connections, so the first round of probes is short.
PROBE_SECONDS = (2.0, 15.0)
FAILOVER_SECONDS = 60.0  # The time that a node may take for a failover, besides the lease.


async def switch_over(client: Client, region: str, timeout_seconds: float = 60.0) -> View:
    """Starts a switchover and waits for its end. Returns the cluster's status."""
    deadline = time.monotonic() + timeout_seconds
    try:
        await client.transport.json("POST", "/v1/cluster/switchover", {"to": region})
    except (Unavailable, OutcomeUnknown) as error:
        views: Iterable[View] = ()
        with suppress(QuorateError):
            views = (await node_views(client)).values()
        targets = {(view.get("regions") or {}).get("moving_to") for view in views} - {None, region}
        if not targets:
            raise
        raise type(error)(
            f"{error}. A switchover to {targets.pop()} is under way, and the cluster may need that "
            "region's votes. Start its nodes. If they are lost, make sure that they are stopped, "
            f"and run `quorate cluster failover --to {region} --force`",
            code=error.code,
            status=error.status,
        ) from error
    while True:
        try:
            view = await client.cluster(consistency="leader")
        except Unavailable:  # The leader has failed. The next one continues.
            view = {}
        regions = view.get("regions") or {}
        if regions and regions["moving_to"] != region:
            if regions["primary"] != region or regions["moving_to"]:
                raise Conflict(
                    f"the switchover to the region {region} did not complete, because another "
                    "switchover has replaced it"
                )
            return view
        if time.monotonic() > deadline:
            raise NotCaughtUp(
                f"the wait timed out, and the switchover to the region {region} is not finished. "
                "The cluster continues it: check in `quorate cluster members` that all members "
                "of that region are connected"
            )
        await asyncio.sleep(POLL_SECONDS)


def single_node_client(client: Client, url: str) -> Client:
    """Returns a client with the same credentials that talks only to `url` and does not retry."""
    node_client = Client(url, retry_seconds=0, follow_members=False)
    node_client.transport.credentials = client.transport.credentials
    return node_client


async def _view_of(client: Client, url: str, timeout_seconds: float) -> View | QuorateError:
    async with single_node_client(client, url) as node_client:
        try:
            async with asyncio.timeout(timeout_seconds):
                return await node_client.cluster(consistency="stale")
        except TimeoutError:
            return Unavailable(f"{url} gave no answer")
        except QuorateError as error:
            return error


async def node_views(
    client: Client,
    is_wanted: Callable[[View], object] = bool,
    refusals: dict[str, QuorateError] | None = None,
) -> dict[str, View]:
    """Returns the status of every node that responds, by URL. If no status satisfies `is_wanted`,
    it asks again with a longer timeout. Error responses are put into `refusals`."""
    refusals = {} if refusals is None else refusals
    with suppress(Unavailable):
        views = await _probe(client, PROBE_SECONDS[0], refusals)
        if any(map(is_wanted, views.values())):
            return views
    refusals.clear()
    return await _probe(client, PROBE_SECONDS[1], refusals)


async def _probe(
    client: Client, timeout_seconds: float, refusals: dict[str, QuorateError]
) -> dict[str, View]:
    """Asks the client's nodes, and then all members that they name, for their status."""
    results: dict[str, View | QuorateError] = {}
    urls: Iterable[str] = client.transport.nodes
    while new_urls := [url for url in dict.fromkeys(urls) if url not in results]:
        responses = await asyncio.gather(
            *(_view_of(client, url, timeout_seconds) for url in new_urls)
        )
        results |= zip(new_urls, responses, strict=True)
        members = [m for view in responses if isinstance(view, dict) for m in view["members"]]
        urls = [member["http"] for member in members if member["http"]]
    views = {url: view for url, view in results.items() if isinstance(view, dict)}
    errors = {url: error for url, error in results.items() if isinstance(error, QuorateError)}
    refusals |= {url: error for url, error in errors.items() if error.status}
    if views:
        return _without_new_cells(views)
    if permanent_error := next(
        (each for each in errors.values() if not isinstance(each, Unavailable)), None
    ):
        raise permanent_error
    if refusals:
        first_refusal = next(iter(refusals.values()))
        message = f"no node reports its status{_refusals_text(refusals)}"
        raise Unavailable(message, code=first_refusal.code, status=first_refusal.status)
    raise Unavailable(
        f"none of {', '.join(results)} answers: give a node of the standby in --nodes"
    )


def _without_new_cells(views: dict[str, View]) -> dict[str, View]:
    """Leaves out the nodes that a split has turned into another cluster. Until the split ends, the
    old cell still lists them, as learners without a region."""
    incarnation_by_node = {view["node_id"]: _incarnation(view) for view in views.values()}
    split_off = {
        incarnation_by_node[member["id"]]
        for view in views.values()
        if (incarnation := _incarnation(view))
        for member in view["members"]
        if member["standing"] == "learner" and not member.get("region")
        if incarnation_by_node.get(member["id"], incarnation) != incarnation
    }
    return {url: view for url, view in views.items() if _incarnation(view) not in split_off}


def _incarnation(view: View) -> str | None:
    return (view.get("regions") or {}).get("incarnation")


def _refusals_text(refusals: dict[str, QuorateError]) -> str:
    return "".join(f". {url} refused: {error}" for url, error in refusals.items())


def _own_region(view: View) -> str | None:
    return next((m.get("region") for m in view["members"] if m["id"] == view["node_id"]), None)


def _log_position(view: View) -> tuple[int, int, int]:
    """Returns a sort key for how up to date a node is: its Raft term, membership epoch and last log
    index. The node with the longest log also has the latest API keys."""
    consensus = view["consensus"]
    return view["term"], consensus.get("members_epoch", 0), consensus.get("last_index", 0)


def _lease_seconds(view: View) -> float:
    return (view.get("regions") or {}).get("lease_seconds") or 0.0


async def fail_over(
    client: Client, region: str, *, force: bool = False, dry_run: bool = False
) -> View:
    """Makes the standby in `region` the primary, and returns the node's description of the loss.
    Raises Conflict if that would be unsafe."""
    refusals: dict[str, QuorateError] = {}
    views = await node_views(client, lambda view: _own_region(view) == region, refusals)
    standby = {url: view for url, view in views.items() if _own_region(view) == region}
    if not standby:
        member_regions = sorted(
            {m.get("region") or "" for v in views.values() for m in v["members"]} - {""}
        )
        raise Conflict(
            f"no node of the region {region!r} answers; the members' regions are: "
            f"{', '.join(member_regions) or 'none'}{_refusals_text(refusals)}"
        )
    url, view = max(standby.items(), key=lambda pair: _log_position(pair[1]))
    lease_seconds = _lease_seconds(view)
    leaders = [
        each["node_id"]
        for each in views.values()
        if each["is_leader"] and each.get("generation", 0) >= view["generation"]
        # The lease stops the primary in time only if both sides know it.
        if _own_region(each) != region and not (lease_seconds and _lease_seconds(each))
    ]
    if leaders and not force:
        raise Conflict(
            f"the failover was refused, because the primary still answers and {leaders[0]} is its "
            f"leader. Use `quorate cluster switchover --to {region}`, or stop the primary's nodes "
            "first. With --force, both regions run jobs until the network is back"
        )
    body = {"to": region, "force": force} | ({"dry_run": True} if dry_run else {})
    async with single_node_client(client, url) as node_client:
        response: View = await node_client.transport.json(
            "POST",
            "/v1/cluster/failover",
            body,
            replayable=False,
            answer_seconds=FAILOVER_SECONDS + 3 * lease_seconds,
        )
    return response
