"""The command line names older nodes when one of them refuses a request."""

from argparse import Namespace
from typing import Any

import pytest

from quorate import Client, ValidationError, __version__
from quorate.cli.options import with_blocking_client

REFUSAL = "there is no field `windows`"


@pytest.mark.parametrize("version", ["0.7.0", __version__, "99.0.0", "dev", None])
def test_a_refusal_names_only_an_older_release(
    version: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cluster(client: Client, **options: Any) -> dict[str, Any]:
        return {"members": [{"version": __version__}, {"version": version}]}

    async def work(client: Client) -> None:
        raise ValidationError(REFUSAL, errors=[{"pointer": "/windows"}])

    monkeypatch.setattr(Client, "cluster", cluster)
    with pytest.raises(ValidationError) as raised:
        with_blocking_client(Namespace(nodes="127.0.0.1:1"), work)
    if version == "0.7.0":
        assert str(raised.value).startswith(f"{REFUSAL} (the cluster has nodes of Quorate 0.7.0:")
    else:
        assert str(raised.value) == REFUSAL
