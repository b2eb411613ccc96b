"""Reads and trims the step journals of durable functions. Nothing here starts or ends a job."""
