# Backups, and a share of the machine's memory for each node. Pass this file after compose.yaml in every command.
# It is a separate file, so that a newer compose.yaml does not change an existing installation.

x-node: &node
  # A node refuses new jobs before it reaches this limit. See docs/run/storage.md.
  mem_limit: 2g
  environment:
    QUORATE_BACKUP_FOLDER: /backups
  volumes: ["backups:/backups"]

services:
  n1: *node
  n2: *node
  n3: *node

volumes: {backups: {}}
