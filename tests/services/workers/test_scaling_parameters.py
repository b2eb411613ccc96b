"""The OpenAPI document describes the texts that the scaling route accepts."""

import re
from urllib.parse import urlencode


async def test_the_document_agrees_with_the_route(api):
    operation = (await api("GET", "/openapi.json")).json["paths"]["/v1/scaling"]["get"]
    schemas = {each["name"]: each["schema"] for each in operation["parameters"]}
    minimum = schemas["minimum"]["anyOf"][0]
    (zone,) = schemas["timezone"]["anyOf"][0]["examples"]
    for text in (*minimum["examples"], " Sat,Sun  8:00-9:00 = 2", "5", "25:00-26:00=1"):
        answer = await api("GET", "/v1/scaling?" + urlencode({"minimum": text, "timezone": zone}))
        assert answer.status == (200 if re.search(minimum["pattern"], text) else 422)
