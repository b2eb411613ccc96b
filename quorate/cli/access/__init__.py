"""The security commands: `access` (API keys, tenants and single sign-on), `secrets`, `tls` and
`audit`.

Each command group has a module whose `add` function declares its subcommands, and `login.py` adds
the single sign-on subcommands to `access`. `tls` works on local files and never contacts a cluster.
It is the only command here that needs the optional package `cryptography`.
"""
