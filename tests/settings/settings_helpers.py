"""Loads node settings, or captures why they are refused."""

import pytest

from cluster.settings import Settings, SettingsError

SECRET = "a long enough shared secret"


def load(*argv: str, **environ: str) -> Settings:
    return Settings.load(argv, environ)


def refusal(*argv: str, **environ: str) -> str:
    with pytest.raises(SettingsError) as caught:
        load(*argv, **environ)
    line = str(caught.value)
    assert "\n" not in line
    return line
