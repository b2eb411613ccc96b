"""The types of a key's role and tenant. `cluster/api/access/rights.py` defines each role's
rights."""

from __future__ import annotations

from quorate.wire.keys import Role, TenantName

__all__ = ["Role", "TenantName"]
