"""End-to-end tests, which run real processes. They are few and slow, and check outcomes."""
