"""The MessagePack frames between a follower and the leader.

The follower sends lists of `Part`, and the leader sends `Answers`. Only nodes of the same release
exchange them, so these types may change freely.
"""

import msgspec
from msgspec import Struct

from cluster.api.http.minimal_http import SubmissionHead
from cluster.machine.commands import JobGroup
from cluster.machine.stored.jobs.commands import SingleJob
from quorate.wire.decoders import msgpack_decoder

PATH = "/v1/cluster/submissions"
FRAME_BYTES_MAX = 8 << 20
ANSWER_S = 30.0  # A follower hangs up when an answer takes this long, or after this idle time.

# The id of a new job, a complete HTTP response, or None if the leader has declined the request.
Outcome = int | bytes | None


class Part(Struct, array_like=True, gc=False):
    """Requests with one API key and one plan, which the follower has checked and turned into
    `jobs`. `options` and `notes` are the plan's, and `sizes` has the length of each body.

    `head` and `body` are the request of `jobs[sample]`, which is the largest. The leader
    checks that request again, and accepts the part only if it gets the same result.

    A part without `jobs` is one request that only the leader reads, such as a small batch.
    """

    number: int
    head: SubmissionHead
    body: bytes
    options: JobGroup | None = None
    notes: bytes = b""
    jobs: list[SingleJob] = []
    sizes: list[int] = []
    sample: int = 0


class Answers(Struct, array_like=True, gc=False):
    """The outcome of each request, by the number of its part. `headers` has encoded header lines.
    With `is_ending`, the leader declines all further parts on this socket."""

    outcomes: dict[int, list[Outcome]]
    headers: bytes
    is_busy: bool
    is_ending: bool


encode = msgspec.msgpack.Encoder().encode
decode_parts = msgpack_decoder(list[Part]).decode
decode_answers = msgpack_decoder(Answers).decode
