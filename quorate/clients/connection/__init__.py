"""How requests reach the cluster: where its nodes are, who asks, and how long one tries."""
