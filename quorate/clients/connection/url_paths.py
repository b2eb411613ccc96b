"""Builds URL paths such as `/v1/queues/mail/pause` from names that users chose."""

from urllib.parse import quote

from ...errors import ValidationError

FOLDERS = (".", "..")  # URLs treat these as relative segments, even if percent-encoded.


def path_of(resource_type: str, name: str, *verbs: str) -> str:
    """Returns `/v1/<resource_type>/<name>/<verbs>`. Raises ValidationError if the name is empty,
    `.` or `..`."""
    if not name or name in FOLDERS:
        item_name = (
            "job" if resource_type == "dlq" else resource_type.rpartition("/")[2].removesuffix("s")
        )
        reason = (
            f"{name!r} cannot be used as a name in a URL" if name else "the name or id is empty"
        )
        raise ValidationError(
            f"the request does not name a valid {item_name}, so it was not sent: {reason}"
        )
    return "/".join(["/v1", resource_type, quote(name, safe=""), *verbs])
