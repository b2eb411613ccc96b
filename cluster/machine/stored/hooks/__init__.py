"""Named events that clients publish, and the rules and webhooks that start jobs.

Waiting steps are notified in the event's own log entry. The last event of each name is kept until
it expires, for steps that start waiting later. `reducers.workflows.event_delivery` delivers events.

A `Rule` starts a job when a matching event is published. A `Hook` is a URL at which a delivery from
another service starts a job.
"""
