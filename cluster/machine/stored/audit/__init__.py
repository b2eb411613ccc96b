"""The audit trail, which records who changed what while access control is on.

A `Signed` command wraps another command with the name of its author. Applying it appends an
`Entry` to the hash chain in `Audit`. `AuditShares` keeps older entries fairly per tenant, and
`AuditDefinitions` keeps deleted definitions. Invariant: an entry never changes once it is
written.
"""
