"""Fault tests of jobs on external engines, during which workers and the leader are killed."""
