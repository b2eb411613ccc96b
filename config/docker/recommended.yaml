# The settings that docs/run/deploy.md advises. Pass this file after compose.yaml in every command.
# It is a separate file, so that a newer compose.yaml does not change an existing installation.

x-node: &node
  # A node refuses new jobs before it reaches this limit. See docs/run/storage.md.
  mem_limit: 2g
  environment:
    # Text from your users cannot refer to a stored secret. See docs/run/secrets.md.
    QUORATE_TEXT_REFERENCES: "false"
    QUORATE_BACKUP_FOLDER: /backups
    QUORATE_BACKUP_HISTORY: "true"
  volumes: ["backups:/backups"]

services:
  n1: *node
  n2: *node
  n3: *node

volumes: {backups: {}}
