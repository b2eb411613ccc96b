"""Read-only queries about secrets and sign-ons.

Queries about API keys are in `cluster.machine.views`, because every request needs them.
"""

from cluster.machine.state import State
from cluster.machine.stored.access.tables import Secrets, SignOns


def secrets(state: State) -> Secrets:
    return state.tables[Secrets]


def sign_ons(state: State) -> SignOns:
    return state.tables[SignOns]
