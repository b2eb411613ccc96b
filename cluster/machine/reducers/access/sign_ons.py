"""Stores the trusted token issuers of single sign-on, and the roles that their tokens grant.

A person or program can use a token of such an issuer as a bearer token, or exchange it for an API
key. Tokens are verified outside the state machine, which only stores the configuration.
"""

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.access.commands import SetSignOn
from cluster.machine.stored.access.tables import SignOns

SIGN_ONS_MAX = 100


@reduces(SetSignOn)
def set_sign_on(state: State, command: SetSignOn, effects: Effects) -> Result:
    table, row = state.tables[SignOns], command.sign_on
    exists = table.find(row.name) is not None
    if not row.issuer:
        if not exists:
            return Rejected.UNKNOWN_SIGN_ON
        table.drop(row.name)
        return DONE
    if not exists and len(table) >= SIGN_ONS_MAX:
        return Rejected.FULL
    table.put(row)
    return DONE
