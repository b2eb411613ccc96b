"""The command `quorate mcp`, which serves a cluster to AI assistants (Model Context Protocol).

Each tool is an `Operation` that server.py derives from the cluster's OpenAPI document at start-up.
`TOOLS` (mcp_tools.py) selects and describes the tools that are listed by default. Its keys are
operation ids, so renaming an operation without updating `TOOLS` removes the tool from that list.

Invariants: without `--write`, the server neither lists nor calls operations other than GET. The
tools reach the cluster through the client, so an assistant can do no more than its key allows.
"""
