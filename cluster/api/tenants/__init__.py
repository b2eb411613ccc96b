"""/v1/tenants: the routes for a tenant's quotas, its encryption and its deletion."""
