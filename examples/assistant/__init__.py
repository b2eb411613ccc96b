"""A service whose AI agent writes mails for its customers. docs/use/agents.md walks through it."""
