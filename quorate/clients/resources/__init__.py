"""What a cluster has besides jobs and schedules: one file per resource, named like its routes."""
