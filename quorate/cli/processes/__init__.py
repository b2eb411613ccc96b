"""The commands that run long-lived processes: `node`, `worker` and `dev`."""
