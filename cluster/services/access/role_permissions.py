"""The rights of each role, and the permission requirements (`RequiredPermission`) that routes
declare."""

from typing import Literal, NamedTuple

from quorate.wire.api_keys import Role

AccessRight = Literal[
    "open", "read", "payloads", "submit", "work", "answer", "operate", "admin", "node"
]

ROLES: dict[Role, frozenset[AccessRight]] = {
    "viewer": frozenset(("read",)),
    "submitter": frozenset(("read", "submit")),
    "worker": frozenset(("read", "submit", "work")),
    "operator": frozenset(("read", "submit", "answer", "operate")),
    "admin": frozenset(("read", "submit", "work", "answer", "operate", "admin", "node")),
}
# Whether a key of this role sees payloads, outputs and logs by default.
SEES_PAYLOADS: dict[Role, bool] = {
    "viewer": False,
    "submitter": True,
    "worker": True,
    "operator": False,
    "admin": True,
}


class RequiredPermission(NamedTuple):
    """The permissions that a route requires. The key must have one of `rights`.

    * `payloads`: the key must also be allowed to see payloads.
    * `by_queue`: queue-scoped keys are allowed, because the route works within a queue.
    * `by_tenant`: keys that cover a whole tenant are allowed.
    * `allows_expired`: expired keys are allowed, so that an expiry does not lose a running job.
    """

    rights: tuple[AccessRight, ...]
    payloads: bool = False
    by_queue: bool = False
    allows_expired: bool = False
    submits: bool = False  # The request counts against the submission quota.
    by_tenant: bool = False
    # Allows a worker without a key that got the job while no key was required.
    reports: bool = False
    # The route is open, and its response reveals whose key was sent.
    identifies_caller: bool = False
    # The route is refused by every node on its way that requires keys.
    needs_keys_off: bool = False
    # The action's name in the audit log, for actions that are not commands of the state machine.
    audit_action: str = ""
    # After a success, this node cannot write to the audit log. The first entry then stands for it.
    ends_leadership: bool = False

    @property
    def is_open(self) -> bool:
        return self.rights == ("open",)

    def text(self) -> str:
        """Describes the requirement in one sentence, for the OpenAPI document and for errors."""
        if self.is_open:
            return "Needs no key."
        roles = [role for role, rights in ROLES.items() if rights.intersection(self.rights)]
        also = ", and the right to see payloads" * self.payloads
        if "answer" in self.rights:
            also += ", or a key from `quorate access create --answers`"
        return f"Needs a key of role {' or '.join(roles)}{also}."


OPEN = RequiredPermission(("open",), by_queue=True)
READ = RequiredPermission(("read",))
READ_QUEUE = RequiredPermission(("read",), by_queue=True)
READ_PAYLOADS = RequiredPermission(("read",), payloads=True)
READ_QUEUE_PAYLOADS = RequiredPermission(("read",), payloads=True, by_queue=True)
SUBMIT = RequiredPermission(("submit",))
SUBMIT_QUEUE = RequiredPermission(("submit",), by_queue=True)
SUBMIT_JOBS = RequiredPermission(("submit",), by_queue=True, submits=True)
WORK = RequiredPermission(("work",), by_queue=True)
FINISH = RequiredPermission(("work",), by_queue=True, allows_expired=True)
REPORT = FINISH._replace(reports=True)
LEAVE = RequiredPermission(("work", "operate"), by_queue=True, allows_expired=True)
OPERATE = RequiredPermission(("operate",))
READ_TENANT = RequiredPermission(("read",), by_tenant=True)
OPERATE_TENANT = RequiredPermission(("operate",), by_tenant=True)
# Workers send the definitions that their code declares.
DEFINE_TENANT = RequiredPermission(("operate", "work"), by_tenant=True)
# Like DEFINE_TENANT, within the key's queues.
DEFINE_QUEUE = RequiredPermission(("operate", "work"), by_queue=True)
OPERATE_QUEUE = RequiredPermission(("operate",), by_queue=True)
ANSWER_QUEUE = RequiredPermission(("answer",), by_queue=True)
ADMIN = RequiredPermission(("admin",))
ADMIN_TENANT = RequiredPermission(("admin",), by_queue=True)
NODE = RequiredPermission(
    ("node",), payloads=True
)  # History chunks are not JSON and cannot be redacted.
