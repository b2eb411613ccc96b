"""Masks credentials in URLs that appear anywhere in a text.

This searches text instead of replacing known URLs, because libraries put derived URLs (signed or
redirected) into their errors. When in doubt, it masks too much.
"""

import re

HIDDEN = "(hidden)"

# Matches up to the last @ before the path. If the text after the colon is not a port, it is a
# password with unescaped / ? or #, and the match extends to the last @. The length is bounded
# because any client can get a long line logged, and the search could block the loop for seconds.
USERINFO_PATTERN = r"(?:[^\s/?#]*|[^\s/?#@:\[]+:(?!\d*(?:[\s/?#]|$))[^\s'\"]{0,256})@"
_USER = re.compile(rf"(?<=://){USERINFO_PATTERN}")
_PARAMETER = re.compile(
    r"([?&](?:[^\s=&]{0,40}(?:secret|passw|token|credential|signature|key)[^\s=&]{0,40}"
    r"|auth|pwd|sig)=)[^\s&#'\"]+",
    re.IGNORECASE,
)
# Matches credentials in an address without a scheme, such as a node's host:port.
_BARE_USER = re.compile(r"(?<![^\s'\",=])[^\s'\",=:/@]+:[^\s'\",]{1,256}@(?=[\w\[])")


def mask_url_credentials(text: str) -> str:
    """Mask the user info and any secret-looking query parameters in all URLs in `text`."""
    if "://" not in text:
        return text
    return _PARAMETER.sub(rf"\g<1>{HIDDEN}", _USER.sub(f"{HIDDEN}@", text))


def mask_bare_credentials(text: str) -> str:
    """Mask like `mask_url_credentials`, and also mask `user:password@host` without a scheme. Use
    this only for operator input, because in other text that pattern may mean something else."""
    return _BARE_USER.sub(f"{HIDDEN}@", mask_url_credentials(text))


def strip_password(url: str) -> str:
    """Remove the password from a URL, and keep the user."""
    return _USER.sub(lambda found: found[0].removesuffix("@").partition(":")[0] + "@", url)


def strip_userinfo(url: str) -> str:
    """Remove the user and password from a URL, so that URLs of the same node compare equal."""
    return _USER.sub("", url)
