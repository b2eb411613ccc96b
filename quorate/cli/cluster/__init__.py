"""The commands for the cluster as a whole: nodes, workers, scaling, statistics and forecasts."""
