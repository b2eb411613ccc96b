"""What the applications' declarations mean for jobs. `deploys` changes those declarations."""
