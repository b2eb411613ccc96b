"""The application of the production rig. It also runs on the last release of Quorate."""
