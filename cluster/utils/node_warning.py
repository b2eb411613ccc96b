"""What the parts of a node report to its operators."""

from typing import NamedTuple


class NodeWarning(NamedTuple):
    """`id` names the cause, and is unique on its node. It stays the same while the figures in
    `text` change, and while other warnings come and go."""

    id: str
    text: str
