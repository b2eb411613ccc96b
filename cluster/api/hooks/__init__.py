"""The routes for inbound webhooks (hooks), events and event rules."""
