from quorate.clients.resources.outcome_and_cost_report import *
