"""What clients and the server send to each other: request and response types, frames and their
parsers. This package imports neither the client nor the server.

Each resource type has one module, named like its routes:

    class LockView(Answer):                            # the name that programs use
        name: str                                      # only the identity has no default
        since: Time | None = None
        state: Annotated[str, choice("free", "taken")] = "free"

    class LockRequest(Request):
        owner: Annotated[str, Meta(max_length=200, description="The owner's name.")]
        ttl_seconds: Ttl = 30.0

* The OpenAPI document names a `LockView` `LockAnswer`, and a `Page[LockView]` `LocksPage`. To
  choose another name, set `COMPONENT: ClassVar[str] = "TaskAnswer"` in the class.
* A list is a `Page[LockView]`, or `Items[LockView]` if it is not paginated. An object that programs
  read as a dict extends `ReadAsDict`.
* Limits are part of the request types. If the state machine needs a limit too, it imports the
  number from here or from `parsing.size_limits`.
* Constraints across fields are declared as `RULES = Rules(not_both("at", "delay"))`.
  `cross_field_rules` derives the check and the schema. The server checks a body when it decodes it.
* In `cluster/api`, write `from quorate.wire import locks as wire` and `answer=wire.LockView`. Build
  responses with named fields, and timestamps with `cluster.services.base.times.time_field`.
* In `quorate/clients/resources`, pass `LockRequest(owner=owner)` as the body to `_request`.
  Defaults are not sent, because an older server rejects unknown fields. That is guaranteed only for
  `None`, `UNSET`, `False`, "" and empty lists, so give a new field one of these defaults. If
  omitting a field means "leave unchanged", its default is `UNSET`.
"""
