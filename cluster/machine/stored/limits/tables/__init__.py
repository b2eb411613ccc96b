"""The tables of limits, budgets and circuit breakers."""
