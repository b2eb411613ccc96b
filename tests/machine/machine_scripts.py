"""Hypothesis strategies and settings for random scripts of commands."""

import os

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from machine_moves import KINDS
from machine_values import NUMBER_MAX, Move

from tests import nightly

EXAMPLES = int(os.environ.get("MACHINE_EXAMPLES", nightly.size(60, 150)))
hunt = settings(
    max_examples=EXAMPLES,
    deadline=None,
    derandomize="MACHINE_EXAMPLES" not in os.environ,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
numbers = st.integers(0, NUMBER_MAX)
moves = st.builds(Move, st.integers(0, len(KINDS) - 1), numbers, numbers, numbers, numbers)
scripts = st.lists(st.tuples(numbers, st.lists(moves, max_size=4)), min_size=1, max_size=30)
