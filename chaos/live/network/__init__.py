"""Networks between nodes into which tests can inject faults."""
