"""The types of a key's role and tenant. `cluster/services/access/role_permissions.py` defines each
role's rights."""

from quorate.wire.api_keys import Role, TenantName

__all__ = ["Role", "TenantName"]
