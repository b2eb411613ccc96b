"""Counts the members of a chord, and sends its body once.

Each member stores a record under its own id, so a member that runs twice counts once. A member that
finds the header complete claims the chord, sends the body and deletes the records. If its worker is
lost in between, the redelivered member finds its own claim and repeats these steps. A unique key
then keeps the body from being sent twice.

A failed chord leaves a record of its members, so that the replay of a dead letter can complete it.
"""

import logging
import uuid
from typing import Any

import msgspec
from celery import states
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.result import allow_join_result, result_from_tuple
from msgspec import Raw

from quorate.wire.broker import NewRecord, RecordQuery
from quorate.wire.parsing.job_fields import YEAR_SECONDS

from .cluster import Refused, as_json, label
from .messages import extract, sent_once
lazy from .backend import Backend

logger = logging.getLogger("quorate.broker")

TTL_SECONDS_MIN = 7 * 86_400  # of an unfinished chord
REDELIVERY_SECONDS = 86_400  # how long a finished chord is recognised


class Chord:
    def __init__(self, backend: Backend, group_id: str) -> None:
        self._backend, self._cluster, self._group_id = backend, backend.cluster, group_id
        self._prefix = f"{backend.name_of(backend.get_key_for_chord(group_id))}/"
        expires = getattr(backend, "chord_expires", backend.expires) or float("inf")
        self._ttl = min(max(expires, TTL_SECONDS_MIN), 10 * YEAR_SECONDS)

    def _put(self, name: str, payload: Raw, *, is_final: bool = False) -> None:
        record = NewRecord(self._prefix + name, payload, self._ttl, final=is_final, pinned=True)
        self._cluster.write(record)

    def open(self) -> None:
        """Forgets that an earlier chord with the same id has finished."""
        self._cluster.write(delete=[f"{self._prefix}done", f"{self._prefix}failed"])

    def set_size(self, size: int) -> None:
        """`run` tells the runs of a chord apart if it is sent again with the same ids."""
        self._put("size", as_json({"size": size, "run": uuid.uuid4().hex}))

    def add_member(self, task_id: str) -> None:
        self._put(f"added/{label(task_id)}", as_json(True))

    def save_nested_header(self, header: Any) -> None:
        self._put("header", as_json({"result": header.as_tuple()}))

    def on_member_ended(self, request: Any, state: str, result: Any) -> None:
        backend, prefix, task_id = self._backend, self._prefix, str(request.id)
        entry = [request.group_index, task_id, state, backend.encode_result(result, state)]
        name, payload = f"member/{label(task_id)}", backend.to_payload(backend.encode(entry))
        try:
            self._put(name, payload, is_final=state == states.SUCCESS)
        except Refused as error:  # The header can never be complete.
            self._fail(request, ChordError(f"The result of {task_id} was not stored: {error}"))
            self._close()
            return
        names = {f"{prefix}size": 0, f"{prefix}done": 0, f"{prefix}failed": 0}
        found = self._cluster.read(
            RecordQuery(names, count=[f"{prefix}member/", f"{prefix}added/"])
        )
        if not found.items:  # Celery sets the size just before it sends the last member.
            return
        records = {each.name: msgspec.json.decode(each.payload) for each in found.items}
        chord, (ended, added) = records.get(f"{prefix}size"), found.counts
        if chord is None:  # This member has run again after the end of the chord.
            if state == states.SUCCESS and (failed := records.get(f"{prefix}failed")):
                self._finish_failed(request, failed)
            self._cluster.write(delete=[prefix + name])
        elif ended >= chord["size"] + added:
            self._finish(request, chord["run"], ended)

    def _finish(self, request: Any, run: str, count: int) -> None:
        claim = f"{self._prefix}claim/{run}"  # It is not pinned, so that it outlasts `_close`.
        self._cluster.write(NewRecord(claim, as_json(request.id), REDELIVERY_SECONDS, final=True))
        if self._cluster.read_json(claim) not in (str(request.id), None):
            return
        header = self._cluster.read_json(f"{self._prefix}header")
        members = [*self._cluster.pinned(f"{self._prefix}member/")]
        if len(members) < count:  # Another run of this member has just finished the chord.
            return
        entries: list[Any] = []
        try:
            entries = [self._backend.decode(extract(each.payload)) for each in members]
            results = self._results(entries, header)
            with sent_once(run, REDELIVERY_SECONDS):
                maybe_signature(request.chord, app=self._backend.app).delay(results)
        except ChordError as error:
            self._remember_failure(run, entries, header)
            self._fail(request, error)
        except Exception as error:
            self._fail(request, ChordError(f"Callback error: {error!r}"))
        self._close()

    def _remember_failure(self, run: str, entries: list[Any], header: Any) -> None:
        """The record is not pinned, because most failed chords are never replayed."""
        ids = [entry[1] for entry in entries]
        failed_ids = [entry[1] for entry in entries if entry[2] != states.SUCCESS]
        failed = {"run": run, "ids": ids, "failed_ids": failed_ids, "header": header}
        try:
            self._cluster.write(NewRecord(f"{self._prefix}failed", as_json(failed), self._ttl))
        except Refused as error:
            logger.warning("A replay will not complete chord %r: %s", self._group_id, error)

    def _finish_failed(self, request: Any, failed: dict[str, Any]) -> None:
        """Sends the body of a failed chord once the replays of all its failed members have
        succeeded. The results come from the members' own states."""
        backend, entries = self._backend, list[Any]()
        for task_id in failed["failed_ids"]:
            if backend.get_task_meta(task_id, cache=False)["status"] in states.PROPAGATE_STATES:
                return
        for index, task_id in enumerate(failed["ids"]):
            meta = backend.get_task_meta(task_id, cache=False)
            if meta["status"] != states.SUCCESS:
                text = "The body of chord %r is not sent, because the state of its member %s is %s"
                logger.warning(text, self._group_id, task_id, meta["status"])
                return
            entries.append([index, task_id, states.SUCCESS, meta["result"]])
        results = self._results(entries, failed["header"])
        with sent_once(failed["run"], REDELIVERY_SECONDS):
            maybe_signature(request.chord, app=backend.app).delay(results)
        self._cluster.write(delete=[f"{self._prefix}failed"])

    def _results(self, entries: list[Any], header: Any) -> Any:
        app = self._backend.app
        if header is not None:
            try:
                with allow_join_result():
                    group = result_from_tuple(header["result"], app)
                    return group.join_native(timeout=app.conf.result_chord_join_timeout)
            except Exception as error:
                raise ChordError(f"Join error: {error!r}") from None
        entries.sort(key=lambda entry: float("inf") if entry[0] is None else entry[0])
        for _, task_id, state, value in entries:
            if state in states.PROPAGATE_STATES:
                cause = self._backend.exception_to_python(value)
                raise ChordError(f"Dependency {task_id} raised {cause!r}") from cause
        return [entry[3] for entry in entries]

    def _fail(self, request: Any, error: Exception) -> None:
        try:
            raise error  # Celery takes the traceback from the exception that is being handled.
        except ChordError:
            logger.exception("Chord %r raised: %r", self._group_id, error)
            body = maybe_signature(request.chord, app=self._backend.app)
            self._backend.chord_error_from_stack(body, error)

    def _close(self) -> None:
        mark = NewRecord(f"{self._prefix}done", as_json(None), REDELIVERY_SECONDS)
        self._cluster.write(mark, delete_prefixes=[self._prefix])
