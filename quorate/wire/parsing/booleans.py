"""Parses boolean settings, with the same words everywhere."""

ON = ("true", "yes", "on", "1", "y", "t", "enable", "enabled")
FALSE_WORDS = ("false", "no", "off", "0", "n", "f", "disable", "disabled")


def parse_boolean(text: str) -> bool:
    """Parses a word such as yes or off. Raises ValueError for an unknown word instead of
    guessing."""
    word = text.strip().lower()
    if word not in ON and word not in FALSE_WORDS:
        raise ValueError(f"{text!r} is neither yes nor no: write true or false")
    return word in ON
