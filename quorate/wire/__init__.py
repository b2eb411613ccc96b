"""What client and server share: requests, answers, parsing and outgoing calls. Imports neither.

Each noun has one module, named like its routes, with what its requests and answers say:

    class LockView(Answer):                            # the name that programs use
        name: str                                      # only the identity has no default
        since: Time | None = None
        state: Annotated[str, choice("free", "taken")] = "free"

    class LockRequest(Request):
        owner: Annotated[str, Meta(max_length=200, description="Whoever asks.")]
        ttl_seconds: Ttl = 30.0

* The OpenAPI document calls a `LockView` `LockAnswer` and a `Page[LockView]` `LocksPage`; another
  name stands in the class, as `COMPONENT: ClassVar[str] = "TaskAnswer"`.
* A list is a `Page[LockView]`, or `Items[LockView]` if it has no pages. An object that programs
  read as a dict is one of `ReadAsDict`.
* Limits stand in the types of requests. What the replicated state needs as well, as a number, is
  imported from here by the machine, or stands in `parsing.limits`.
* What fields say together stands beside them, as `RULES = Rules(not_both("at", "delay"))`: `rules`
  makes the check of it and the schema. The server judges a body when it is decoded.
* In `cluster/api`: `from quorate.wire import locks as wire`, `answer=wire.LockView`; answers are
  built by position where there may be thousands, and their times with `render.time_field`.
* In `quorate/clients/resources`: `payloads.encode(LockRequest(owner=owner))`. An older server
  refuses unknown fields, so defaults are not sent. That is sure of `None`, `UNSET`, `False`,
  "" and empty lists: a field that comes later gets one of these. Where leaving a field out means
  that it stays as it is, its default is `UNSET`.
"""
