"""Lets members ask each other about their scrubs. Nothing is sent unless somebody asks."""

import asyncio
from collections.abc import Callable

from cluster.consensus.network.message_format import ScrubQuery, ScrubReport
from cluster.consensus.raft_protocol import RaftCore

ANSWER_S = 2.0


class ScrubReports:
    """Answers the peers' queries from its public attributes, which the node's scrubber sets."""

    def __init__(self, core: RaftCore) -> None:
        self.clean_to = 0
        self.requests_clean_to = 0
        self.clean_ms = 0
        self.activity = ""
        self.has_turn = False
        self.propose_entry: Callable[[], None] = lambda: None
        self._core = core
        self._last_query = 0
        self._awaited: dict[tuple[str, int], asyncio.Future[ScrubReport]] = {}
        core.events.handlers |= {ScrubQuery: self._on_query, ScrubReport: self._on_report}

    def own(self, query: int = 0) -> ScrubReport:
        core = self._core
        return ScrubReport(
            query=query,
            term=core.engine.term,
            stored_index=min(core.journal.durable_index, core.engine.commit_index),
            clean_to=self.clean_to,
            activity=self.activity,
            has_turn=self.has_turn,
            requests_clean_to=self.requests_clean_to,
            clean_ms=self.clean_ms,
        )

    async def ask(self) -> dict[str, ScrubReport]:
        """Return a fresh report of each peer that answers in time."""
        self._last_query += 1
        query = ScrubQuery(self._last_query)
        answers = {}
        for peer in self._core.member_tracker.others:
            if self._core.network.send(peer, query):
                answers[peer] = asyncio.get_running_loop().create_future()
                self._awaited[peer, query.number] = answers[peer]
        try:
            if answers:
                await asyncio.wait(answers.values(), timeout=ANSWER_S)
        finally:
            for peer in answers:
                del self._awaited[peer, query.number]
        return {peer: answer.result() for peer, answer in answers.items() if answer.done()}

    def request_entry(self) -> None:
        """Ask the leader for an empty log entry, because an idle cluster writes none."""
        if self._core.engine.is_leader:
            self.propose_entry()
        elif (leader := self._core.engine.leader()) is not None:
            self._core.network.send(leader, ScrubQuery(0, wants_entry=True))

    def _on_query(self, peer: str, query: ScrubQuery) -> None:
        if query.wants_entry:
            asyncio.get_running_loop().call_soon(self.propose_entry)
        else:
            self._core.network.send(peer, self.own(query.number))

    def _on_report(self, peer: str, report: ScrubReport) -> None:
        answer = self._awaited.get((peer, report.query))
        if answer is not None and not answer.done():
            answer.set_result(report)
