"""Changes and reads the directory of cells, and the records of tenants that cells exchange."""
