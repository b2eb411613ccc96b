"""The largest requests about templates; see `extreme_requests`."""

from typing import Any

from bench.invalid_bodies import Body

TEMPLATE = "/v1/templates/{name}"


def template_bodies(job: dict[str, Any]) -> dict[str, Body]:
    """Return the request bodies by route. `job` is a job that uses every option."""
    stored = Body("a large job", {"job": job})
    known = Body("the first", {"version": 1})
    filled = Body("many", {"parameters": {f"{n:0128d}": n for n in range(10_000)}})
    return {
        f"PUT {TEMPLATE}": stored,
        f"POST {TEMPLATE}/plan": stored,
        f"POST {TEMPLATE}/activate": known,
        f"PUT {TEMPLATE}/tags/{{tag}}": known,
        f"PUT {TEMPLATE}/sharing": Body("with all", {"tenants": ["*"]}),
        f"POST {TEMPLATE}/preview": filled,
        f"POST {TEMPLATE}/submit": filled,
        "POST /v1/templates/compare": Body(
            "as many as may be", {"digests": {f"{n:0128d}": "0" * 32 for n in range(10_000)}}
        ),
    }
