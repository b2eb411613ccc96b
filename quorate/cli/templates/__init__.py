"""The subcommands of `quorate templates`: storing, versioning and running templates."""
