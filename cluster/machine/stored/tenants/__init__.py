"""The record of each tenant, and the one definition of which tenants exist.

From feature level 14 on, a tenant gets its record with its first API key, quota, data key or
placement, and keeps it until it is deleted. Every cell has the records of all tenants.

The tables of quotas, limits and data keys are what a cell enforces. A record has a copy of the
tenant's rows in them, from which a restored cell gets back what its backup lacks (see
`tenant_copies`). Wherever two records of a tenant meet, the greater one wins.
"""
