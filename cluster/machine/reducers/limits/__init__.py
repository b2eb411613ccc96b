"""Changes limits, budgets and circuit breakers, and checks them when a job is assigned."""
