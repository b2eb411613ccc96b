"""Log replay: applies a cluster's retained log again in a separate process.

It implements `quorate bisect` (when a problem began and who changed what), `quorate incident`
(export and replay) and `quorate rehearse` (check a new release). A `RecordedLog` holds snapshots
and the log between them. Replay never changes its source, and checks digests where they exist.
"""
