"""The commands that submit, inspect and change jobs: `submit`, `jobs`, `why` and `dlq`."""
