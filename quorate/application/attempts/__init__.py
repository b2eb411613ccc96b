"""What an attempt of a job leaves behind, wherever it runs: steps, log lines, its failure."""
