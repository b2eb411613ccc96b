"""Changes and reads the shard map."""
