"""Fault tests of the transactional outbox, in which every kind of process is killed."""
