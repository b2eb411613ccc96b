"""A problem as the survey finds it, and its conversion for one caller."""

import re
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property, partial
from hashlib import blake2b
from urllib.parse import urlencode

from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.times import time_field
from cluster.services.problems.kinds import KINDS, RANKS, RUNBOOKS
from quorate.wire.problems import ProblemView

SORTED_CHARACTERS = 100

# A text that depends on the caller is a function, which runs during that caller's request.
Fact = str | Callable[[], str]


@dataclass
class Finding:
    """`key` tells the findings of a kind apart. `link` has the fields of the kind's screen.

    A caller must be allowed to use all `queues`. If `owner` is set, it is a stored name, which must
    be in the caller's tenant.
    """

    kind: str
    key: tuple[object, ...]
    subject: Fact
    facts: Mapping[str, Fact] = field(default_factory=dict)
    link: Mapping[str, Fact] = field(default_factory=dict)
    since_ms: int = 0
    queues: Collection[str] = ()
    owner: str | None = None
    fix: Callable[[], str] | None = None  # instead of the kind's fix
    text: str = ""  # instead of the kind's text

    @cached_property
    def id(self) -> str:
        return blake2b(repr((self.kind, self.key)).encode(), digest_size=8).hexdigest()

    @cached_property
    def position(self) -> str:
        """Orders the list, and is the cursor of a page."""
        return f"{RANKS[self.kind]:03} {self.key!r:.{SORTED_CHARACTERS}} {self.id}"

    def is_visible(self) -> bool:
        principal = PRINCIPAL.get()
        return (
            principal.may(KINDS[self.kind].need)
            and (self.owner is None or self.owner.startswith(principal.prefix))
            and all(map(principal.sees, self.queues))
        )

    def view(self) -> ProblemView:
        kind = KINDS[self.kind]
        facts = _texts({"subject": self.subject, **self.facts})
        arguments = {name: shlex.quote(text) for name, text in facts.items()}
        return ProblemView(
            id=self.id,
            kind=self.kind,
            severity=kind.severity,
            subject=facts["subject"],
            text=self.text or kind.text.format_map(facts),
            fix=self.fix() if self.fix else kind.fix.format_map(arguments),
            link=f"#{kind.screen}?{urlencode(_texts(self.link))}".removesuffix("?"),
            since=time_field(self.since_ms),
            runbook=f"{RUNBOOKS}#{kind.runbook}",
        )


# A source yields None between its steps, so that other tasks can run. The state may then change.
Findings = Iterator[Finding | None]


def _texts(facts: Mapping[str, Fact]) -> dict[str, str]:
    return {name: fact if isinstance(fact, str) else fact() for name, fact in facts.items()}


def stored(name: str) -> Fact:
    """Returns the fact for a stored name, which a tenant sees without its prefix."""
    return partial(without_tenant, name)


def counted(count: int, noun: str) -> str:
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"


def pending_jobs(queue: str, task: str = "") -> dict[str, Fact]:
    """Returns the link to the pending jobs of a queue, or of one task in it."""

    def job_filter() -> str:
        fields = {"queue": without_tenant(queue), "name": task}
        return " ".join(f"{name}:{_quoted(value)}" for name, value in fields.items() if value)

    return {"status": "pending", "filter": job_filter}


def _quoted(value: str) -> str:
    """Quotes a value as the dashboard's filter does."""
    escaped = re.sub(r'["\\]', r"\\\g<0>", value)
    return f'"{escaped}"' if re.search(r'[\s":\\]', value) else value
