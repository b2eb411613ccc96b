"""The routes for the limits of keys, and for circuit breakers."""
