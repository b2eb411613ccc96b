"""Durable functions: what they have done is saved, and they wait without a worker."""
