"""The security commands: `access` (API keys and tenants), `secrets`, `tls` and `audit`."""
