"""What a node does before it starts: it checks its environment and data, and configures Raft."""
