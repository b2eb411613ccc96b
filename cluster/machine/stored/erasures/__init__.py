"""Erasure: the removal of ended jobs and workflows with all their values, on request.

The leader decides what to erase, and its command carries only ids. The state machine removes the
values and appends a numbered row to `table`. From these rows each member learns what to remove from
its history and its disk, also if it has missed the command and received a snapshot instead.
"""
