"""The stored forms of the work that a failover lost. `reducers.imports` takes them in."""
