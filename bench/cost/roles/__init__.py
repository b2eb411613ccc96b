"""The roles. Each module has a function `serve`, which obeys the conductor."""
