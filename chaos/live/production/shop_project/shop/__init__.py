"""The application of the production rig. It also runs on earlier releases of Quorate."""
