"""Changes and reads templates."""
