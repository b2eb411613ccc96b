"""The commands that Quorate adds to a Django project's `manage.py`.

Django offers each module in this package as a command with the module's name, so helper modules do
not belong here. `quorate_worker` runs the project's tasks, and accepts the worker options of
`quorate worker`.
"""
