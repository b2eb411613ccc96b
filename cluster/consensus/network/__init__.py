"""TCP connections between cluster members.

`Mesh` keeps one `PeerLink` to each peer and puts incoming messages into an ordered inbox.
`message_format.py` defines the messages and frames. No frame is parsed before the peer has proved
that it knows the cluster key. Each connection has an epoch number, so that messages from a replaced
connection can be dropped.
"""
