"""The program that runs a task's function on an external engine."""
