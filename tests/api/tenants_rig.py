"""A test fixture for calling the API as different tenants."""

from typing import Any

from api_fakes import Api

Headers = dict[str, str]


class Tenants:
    """Calls the API with a named key. `open` creates the admin keys `cluster`, `red` and `blue`."""

    def __init__(self, api: Api) -> None:
        self.api = api
        self.keys: dict[str, Headers] = {}

    async def open(self) -> None:
        first = await self.api("POST", "/v1/access/init", {})
        self.keys["cluster"] = {"Authorization": f"Bearer {first.json['key']}"}
        for tenant in ("red", "blue"):
            self.keys[tenant] = await self.key("cluster", role="admin", tenant=tenant)

    async def key(self, maker: str, **fields: Any) -> Headers:
        made = await self.api("POST", "/v1/keys", {"name": "k", **fields}, **self.keys[maker])
        assert made.status == 201, made
        return {"Authorization": f"Bearer {made.json['key']}"}

    async def __call__(
        self, who: str, method: str, path: str, body: Any = None, **more: str
    ) -> Any:
        return await self.api(method, path, body, **self.keys[who], **more)

    async def get(self, who: str, path: str) -> Any:
        return await self.api.get(path, **self.keys[who])
