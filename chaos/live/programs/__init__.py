"""Programs that scenarios run: tasks, and deliberately faulty workers and nodes."""
