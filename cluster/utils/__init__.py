"""Helpers that know nothing about jobs or Raft. Every layer may import them."""
