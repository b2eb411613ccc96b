"""The package in which Django looks for the management commands of an installed app.

Django requires this name and location. The package has no code of its own, and its only command is
`quorate_worker` in the subpackage `commands`.
"""
