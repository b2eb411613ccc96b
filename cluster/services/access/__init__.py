"""Who the caller is and what the caller may do: API keys, tenants' names, secrets and the audit
log.

`cluster.api.auth` turns a request's API key into a `Principal`, and stores it in the context
variable `PRINCIPAL`. A tenant exists only as a prefix of names, which this package adds to requests
and removes from answers.
"""
