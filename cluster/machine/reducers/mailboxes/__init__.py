"""Delivers messages to durable functions, and keeps a mailbox after its job has ended."""
