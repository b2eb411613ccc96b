"""Small tasks that use popular libraries. Each module is the task module of one application."""
