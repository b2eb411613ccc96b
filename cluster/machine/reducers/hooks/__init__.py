"""Reads and audits event rules and incoming webhooks. `put_and_delete` stores them."""
