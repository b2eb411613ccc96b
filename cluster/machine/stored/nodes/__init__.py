"""The commands that raise the feature level, start after a restore, and set time back."""
