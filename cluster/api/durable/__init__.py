"""The routes for the steps and questions of durable functions."""
