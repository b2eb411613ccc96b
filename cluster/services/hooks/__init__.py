"""Inbound webhooks (hooks), events and event rules, which all start jobs.

`provider_signatures` verifies each provider's signature and `webhook_body_parsing` parses the body.
A webhook is acknowledged only after its job is committed, and a repeated delivery does not start a
second job.
"""
