"""Inbound webhooks (hooks) and event rules, which both start jobs.

`provider_signatures` verifies each provider's signature and `webhook_body_parsing` parses the
request. `webhook_routes` and `event_rules` hold the routes. A webhook is acknowledged only after
its job is committed, and a repeated delivery does not start a second job.
"""
