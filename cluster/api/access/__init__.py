"""The routes for API keys, single sign-on, secrets and the audit log."""
