"""The worker label for the release (version) of the user's code, which jobs can require."""

RELEASE_LABEL = "quorate.release"  # the label
ANY, SAME = "any", "same"  # The special values of a job's `release` option.
