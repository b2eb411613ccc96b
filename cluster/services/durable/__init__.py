"""The steps, calls and questions of durable functions, as their workers report them."""
