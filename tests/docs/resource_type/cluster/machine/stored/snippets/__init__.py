"""Snippets: texts that jobs are made from."""
