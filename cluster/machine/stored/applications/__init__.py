"""Applications and their versions.

A *version* is one manifest: everything that the code declares. An application has one *current*
version, whose schedules, rules, templates and task defaults are stored in their usual tables. The
application's row records that it owns them.

`DeployRelease` and `PromoteRelease` record which release is current. Until an application has a
recorded release, the leader chooses the current version from the live workers. Either way, the
leader works out what must change (`cluster.services.applications`), and one `SwitchVersion` applies
all of that or nothing.
"""
