"""Parses cron expressions and time zones. `cluster/policy/timing` combines them with calendars and
windows.

`parse.parse_cron` returns a `CronExpression`, which finds the next matching local time.
`zones.load_zone` returns a `Zone`, which converts between local time and UTC. Both raise
`TimingError` for invalid input.

All nodes of a release must compute the same run times. Time zones therefore come from the package
`tzdata` and never from the operating system. A change to the meaning of an expression must raise
`fields.RULES_VERSION`.
"""
