"""Sentry's tags and user from the import belong to each event of a job."""

import os

import sentry_sdk

from ..declaration import sample

EVENTS = {}


def keep_locally(event: dict, hint: dict) -> None:
    EVENTS[event["event_id"]] = event


sentry_sdk.init(os.environ["SAMPLE_HTTP"].replace("//", "//key@") + "/1", before_send=keep_locally)
sentry_sdk.set_tag("region", "eu")
sentry_sdk.set_user({"id": "billing"})


@sample()
def report_a_problem(folder: str) -> dict[str, str | None]:
    with sentry_sdk.new_scope() as scope:
        scope.set_tag("folder", folder)
        sentry_sdk.capture_message("The stock is low.")
    (event,) = [each for each in list(EVENTS.values()) if each["tags"]["folder"] == folder]
    return {"region": event["tags"].get("region"), "user": event.get("user", {}).get("id")}
