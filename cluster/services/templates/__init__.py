"""Versioned, parameterized definitions of jobs, schedules and workflows.

A template has numbered versions, of which at most one is active. `validation` checks a version, and
`template_filling` fills in its parameters. Each resulting job gets a tag that names its version.
`job_migration` uses that tag to migrate waiting jobs and schedules to another version. A tenant
that uses a shared template sees only its active version.
"""
