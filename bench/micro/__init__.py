"""Microbenchmarks of single steps, in microseconds of CPU time per operation, in one process."""
