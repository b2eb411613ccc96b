"""What logs and snapshots contain, by subject. Every later release must read these formats.

Each subject uses the same names:

* `rows` has its stored values.
* `commands` has the changes that the log carries.
* `tables` holds the rows in memory, with their indexes. In a large subject it is a package with one
  module for each table, which also has the rows that only this table uses.
* `resource_type` declares its tables and commands, with their feature levels.

Rename no class of a table: the names determine the order of tables in snapshots and digests. Append
new fields with defaults, and never reorder fields.
"""
