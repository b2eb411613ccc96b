"""Changes and reads the controls of queues and tasks."""
