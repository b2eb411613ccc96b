"""The history's storage format and search indexes. A chunk is one columnar blob of many finished
jobs from one band (a range of 4096 ids). Chunks are immutable, and their ids are never reused."""
