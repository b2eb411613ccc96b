"""The external store for large payloads and outputs, which only clients and workers can reach."""
