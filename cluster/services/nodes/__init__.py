"""Operating the cluster: health, membership, clocks, regions, history and statistics."""
