"""What each role may do, and what a route can need: every route names one of these."""

from __future__ import annotations

from typing import Literal, NamedTuple

from cluster.machine.access.roles import Role

Right = Literal["open", "read", "payloads", "submit", "work", "operate", "admin", "node"]

ROLES: dict[Role, frozenset[Right]] = {
    "viewer": frozenset(("read",)),
    "submitter": frozenset(("read", "submit")),
    "worker": frozenset(("read", "submit", "work")),
    "operator": frozenset(("read", "submit", "operate")),
    "admin": frozenset(("read", "submit", "work", "operate", "admin", "node")),
}
# Whether a key of this role sees payloads, outputs and logs unless it says otherwise.
SEES_PAYLOADS: dict[Role, bool] = {
    "viewer": False, "submitter": True, "worker": True, "operator": False, "admin": True
}  # fmt: skip


class Need(NamedTuple):
    """One of `rights` is enough. With `payloads` the key must see these, too. `by_queue`: also for
    keys of some queues, as what it shows and changes belongs to one. `by_tenant`: also for
    those of a whole tenant. `finishes`: also for a key that has ended meanwhile, so that no job is
    lost by it."""

    rights: tuple[Right, ...]
    payloads: bool = False
    by_queue: bool = False
    finishes: bool = False
    submits: bool = False  # counts as a submission, which a tenant may have so many of
    by_tenant: bool = False
    reports: bool = False  # also for who was given the job while no key was asked for
    tells_who: bool = False  # is open, and its answer says whose key it was shown
    noted: str = ""  # what the audit trail calls it, where it is no command of the machine's

    @property
    def is_open(self) -> bool:
        return self.rights == ("open",)

    def text(self) -> str:
        """For the description of the API."""
        if self.is_open:
            return "Needs no key."
        roles = [role for role, rights in ROLES.items() if rights.intersection(self.rights)]
        also = ", and the right to see payloads" * self.payloads
        return f"Needs a key of role {' or '.join(roles)}{also}."


OPEN = Need(("open",), by_queue=True)
READ = Need(("read",))
READ_QUEUE = Need(("read",), by_queue=True)
READ_PAYLOADS = Need(("read",), payloads=True)
CONTENTS = Need(("read",), payloads=True, by_queue=True)
SUBMIT = Need(("submit",))
SUBMIT_QUEUE = Need(("submit",), by_queue=True)
SUBMIT_JOBS = Need(("submit",), by_queue=True, submits=True)
WORK = Need(("work",), by_queue=True)
FINISH = Need(("work",), by_queue=True, finishes=True)
REPORT = FINISH._replace(reports=True)
LEAVE = Need(("work", "operate"), by_queue=True, finishes=True)
OPERATE = Need(("operate",))
READ_TENANT = Need(("read",), by_tenant=True)
OPERATE_TENANT = Need(("operate",), by_tenant=True)
DEFINE_TENANT = Need(("operate", "work"), by_tenant=True)  # workers bring what is in their code
DEFINE_QUEUE = Need(("operate", "work"), by_queue=True)  # The same, for work in the key's queues.
OPERATE_QUEUE = Need(("operate",), by_queue=True)
ADMIN = Need(("admin",))
ADMIN_TENANT = Need(("admin",), by_queue=True)
NODE = Need(("node",), payloads=True)  # pieces of history are no JSON that could be redacted
