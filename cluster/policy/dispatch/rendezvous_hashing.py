"""Maps a key to one worker of any set by rendezvous hashing, so few keys move when the set changes.

A set of workers is an integer with one bit for each worker. A worker's score for a key is a
sequence of bits of the worker's hash, which the key selects. Comparing one bit of all scores is one
operation on the set, and halves it. So the best worker is found without a scan.
"""

from hashlib import blake2b

HASH_BYTES = 32  # A worker's hash has 256 bits, so one byte of a key's hash selects a bit.
# For each bit of a byte, the table that translates a byte to that bit's digit.
DIGITS = [bytes(b"01"[byte >> bit & 1] for byte in range(256)) for bit in range(8)]


class Rendezvous:
    def __init__(self) -> None:
        self._hashes = bytearray()  # The workers' hashes, in the order of their positions.
        self._with_bit: dict[int, int] = {}  # By bit of the hash, the workers that have it set.

    def put(self, position: int, worker_id: int) -> None:
        """Record which worker the bit at `position` stands for. Positions have no gaps."""
        start = position * HASH_BYTES
        digest = blake2b(b"w%d" % worker_id, digest_size=HASH_BYTES).digest()
        if self._hashes[start : start + HASH_BYTES] != digest:
            self._hashes[start : start + HASH_BYTES] = digest
            self._with_bit.clear()

    def choose(self, key: str, workers: int, only: int = -1) -> int:
        """Return the set that holds just the key's worker. Return 0 as soon as it is clear that
        this worker is not in the set `only`."""
        digest = blake2b(key.encode()).digest()
        for bit, coin in zip(digest[::2], digest[1::2], strict=True):
            ones = workers & (self._with_bit.get(bit) or self._workers_with(bit))
            if ones and ones != workers:
                workers = ones if coin & 1 else workers ^ ones
                if not workers & only:
                    break
            elif not workers & (workers - 1):
                break
        return workers & -workers & only

    def _workers_with(self, bit: int) -> int:
        digits = self._hashes[bit // 8 :: HASH_BYTES].translate(DIGITS[bit % 8])
        workers = self._with_bit[bit] = int(b"0" + digits[::-1], 2)
        return workers
