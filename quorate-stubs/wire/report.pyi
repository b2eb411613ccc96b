from quorate.wire.outcome_and_cost_report import *
