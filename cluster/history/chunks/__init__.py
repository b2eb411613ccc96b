"""The history's storage format and search indexes. A chunk is one columnar blob of many finished
jobs from one band (a range of 4096 ids). Chunks are immutable, and their ids are never reused.

`Chunk` is a decoded chunk, and `column_encodings` packs its columns. `ChunkInserter` writes chunks
inside the caller's transaction. `ChunkMerger` replaces small chunks of one band with a larger one.
`WeightedRows` presents chunks for aggregation.

Four indexes let a search skip chunks: signatures (`chunk_signatures_for_search`), an inverted index
over the signatures, the `job_index` of keys, notes and dates, and a hash index of notes, which
serves the chunks that the job index has not reached yet. Invariant: an index may
report false positives, but never excludes a chunk that matches.
"""
