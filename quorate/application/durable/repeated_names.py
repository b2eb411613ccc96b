"""Numbers the repeats of a name, as in a polling loop: `poll`, then `poll / (repeat 2)`.

A number is a position, so a replay in another order would give a call the result of another one.
A name may therefore repeat only for equal calls that follow each other. A sleep has no result, so
its duration may change, unless the sleeps overlap and one could end the other early.

Captured variables, `self` and the undo count as arguments, but globals do not. Calls whose
arguments cannot be compared, such as arrays, count as different. Declarations such as
`ctx.renamed`, and the mocks of a test, cover the repeats too.
"""

from collections import deque
from itertools import pairwise

from msgspec import Struct

from ...wire.durable import StepView, decision_name
from . import step_names as names
from .call_fingerprints import Fingerprint
from .calls_from_sync_functions import waiting_thread
from .mistakes import mistake
from .step_names import Name, StepNameError
from .step_threads import STEP
from .task_scope import Branch
lazy from .function_attempt import Function
lazy from .open_call import OpenCall

WATCHED_MAX = 4
WATCHED_VALUES_MAX = 100

type Owner = Branch | int  # The asyncio task or the thread that makes a call.


class Uses(Struct, eq=False):
    """The calls that have had one name."""

    first: Fingerprint
    owner: Owner
    last_key: bytes
    kind: str
    count: int = 1
    # A step or another job may change an argument, such as a client. That is no reason to refuse a
    # repeat, so the latest names are watched. `latest` is from when the function's code resumed.
    call: object = None
    latest: Fingerprint | None = None

    def matches(self, other: Fingerprint) -> bool:
        return self.first.matches(other) or (self.latest is not None and self.latest.matches(other))


class RepeatedNames:
    """The names that the code has given its calls in one attempt."""

    def __init__(self, function: Function) -> None:
        self._function = function
        self._uses: dict[bytes, Uses] = {}
        self.watched = deque[Uses]()
        self.first_keys: dict[bytes, bytes] = {}  # By the key of a repeat.
        self._previous_owners: dict[bytes, Owner] = {}  # The same.
        self._last_began: dict[Owner, int] = {}  # The latest start of the work that it has reached.
        self.cancelled: set[bytes] = set()

    def name_for(self, name: Name, kind: str, *arguments: object) -> Name:
        """Returns the name under which the call is saved. The call must begin at once, without an
        `await`. Raises StepNameError if the name must not repeat."""
        function = self._function
        if STEP.get() is not None:
            return name
        key = names.key_of(name)
        call = (kind, *arguments)
        fingerprint = Fingerprint(call, function.context)
        owner = self._owner()
        uses = self._uses.get(key)
        if uses is None or (uses.count == 1 and not self._is_taken(key)):
            uses = self._uses[key] = Uses(fingerprint, owner, key, kind)
            self._watch(uses, call)
            return name
        if function.status.is_refused:
            return name
        if problem := self._obstacle(uses, kind, fingerprint, owner):
            raise mistake(
                StepNameError(
                    f"two steps are named {names.format_key(key)!r}, {problem}. Add the item or a "
                    'counter to the name, as in ("mail", address)'
                )
            )
        if self._is_taken(uses.last_key):  # Otherwise the last call was cancelled.
            uses.count += 1
        mark = f"(repeat {uses.count})"
        repeat = (*name, mark) if isinstance(name, tuple) else (name, mark)
        uses.last_key = names.key_of(repeat)
        self.first_keys[uses.last_key] = key
        self._previous_owners[uses.last_key] = uses.owner
        uses.owner = owner
        if kind == "sleep":
            uses.first = fingerprint
        for new, old in pairwise((key, *function.journal.earlier_names(key))):
            function.journal.rename(decision_name(old, mark), decision_name(new, mark))
        self._watch(uses, call)
        return repeat

    def _owner(self) -> Owner:
        return self._function.scope.current or waiting_thread()

    def _is_taken(self, key: bytes) -> bool:
        """A receive that has rejected a message continues under another name."""
        function = self._function
        later = function.cancelled_waits.next_receives.get(key)
        return (key if later is None else names.key_of(later)) in function.used

    def _obstacle(self, uses: Uses, kind: str, fingerprint: Fingerprint, owner: Owner) -> str:
        function = self._function
        if kind == uses.kind == "sleep" and not self._is_parallel(uses, owner):
            return ""
        if fingerprint.tokens is None:
            return "and their arguments cannot be compared"
        if not uses.matches(fingerprint):
            return "but their functions or arguments differ"
        if kind != "sleep" and self._is_parallel(uses, owner):
            return "and may run in parallel"
        has_read_key = kind != "call" and uses.last_key in function.journal.key_uses
        if has_read_key and uses.last_key in function.failures.in_doubt:
            return (
                "and the second would get a new idempotency key, although the first may have had "
                "its effect before it failed"
            )
        return ""

    def _is_parallel(self, uses: Uses, owner: Owner) -> bool:
        if any(call.key == uses.last_key for call in self._function.open):
            return True
        if uses.owner == owner or not self._is_taken(uses.last_key):
            return False
        if isinstance(uses.owner, Branch):
            return uses.owner in self._function.scope.branches
        return True

    # -- arguments that change during calls ------------------------------------------------------

    def _watch(self, uses: Uses, call: object) -> None:
        tokens = uses.first.tokens
        if not uses.first.is_mutable or tokens is None or len(tokens) > WATCHED_VALUES_MAX:
            return
        if uses.call is not None:
            self.watched.remove(uses)
        uses.call = call
        uses.latest = uses.latest or uses.first
        self.watched.append(uses)
        if len(self.watched) > WATCHED_MAX:
            self.watched.popleft().call = None

    def note_call_begins(self) -> None:
        """Stops watching the arguments that the function's own code has changed."""
        for uses in [*self.watched]:
            if not uses.matches(Fingerprint(uses.call, self._function.context)):
                self.watched.remove(uses)
                uses.call = uses.latest = None

    def note_call_ends(self) -> None:
        for uses in self.watched:
            uses.latest = Fingerprint(uses.call, self._function.context)

    # -- replays ---------------------------------------------------------------------------------

    def misplaced(self, call: OpenCall, record: StepView) -> str:
        """Judges a call that takes its saved record. If the replay has already passed work that
        followed the record, then it belongs to another round of the loop."""
        owner = self._owner()
        passed = self._last_began.get(owner, 0)
        self._last_began[owner] = max(passed, record.began)
        if (previous := self._previous_owners.get(call.key)) is None:
            return ""
        if max(passed, self._last_began.get(previous, 0)) < record.number:
            return ""
        has_value = call.kind != "sleep" and bytes(record.result) != b"null"
        if not has_value or call.key in self.cancelled or self._may_be_reordered:
            return ""
        return (
            f"The replay reaches {names.format_key(call.key)!r} in another order than an earlier "
            "attempt, so the saved result may belong to another item. Keep the order of a loop "
            "that repeats a name: sort sets before you loop over them."
        )

    @property
    def _may_be_reordered(self) -> bool:
        """Whether a retry, an added step or an operator explains another order."""
        journal = self._function.journal
        is_accepted = journal.accepted is not None or journal.last_skip
        return bool(is_accepted or journal.repeated or journal.old_results or journal.added)
