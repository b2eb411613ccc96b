"""Named applications: announcing versions, switching between them, and planning a deploy.

A worker announces its manifest before it registers. The leader keeps the newest version with
workers current (`keeper`, `deploying`). `switch` compares a manifest with what is stored, and
builds the one command that changes it. `plan` runs the same comparison and proposes nothing. An
operator chooses the current version instead with `releasing` and `promoting`.
"""
