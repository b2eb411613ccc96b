"""Routes for operating the cluster: health, membership, clocks, backups, history and statistics.

Most reads here are served by the node that receives them, so they work without a leader. The
`peer_*` modules are the HTTP clients with which nodes call these routes on each other.
"""
