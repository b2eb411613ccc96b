"""Concurrency limits, rate limits, budgets and circuit breakers, as operators or tasks set them."""
