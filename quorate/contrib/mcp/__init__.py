"""The command `quorate mcp`, which serves a cluster to AI assistants (Model Context Protocol).

server.py declares the command and runs the server, and mcp_tools.py defines its tools. The tools
reach the cluster through the client, so an assistant can do no more than its key allows.
"""
