"""Cleans up the values of environment variables that come from env files.

`docker run --env-file` keeps quotes, and a shell keeps the carriage return of a file from
Windows.
"""


def strip_quotes(text: str) -> str:
    """Strips whitespace and one enclosing pair of quotes. The quotes in `"a b" "c"` are kept."""
    stripped = text.strip()
    quote = stripped[:1]
    if quote in ("'", '"') and stripped.count(quote) == 2 and stripped[-1] == quote:
        return stripped[1:-1].strip()
    return stripped
