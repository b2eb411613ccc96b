"""The routes that cancel, retry, clone, count or search many jobs at once."""
