"""The routes that rerun the steps of workflows and the dates of schedules."""
