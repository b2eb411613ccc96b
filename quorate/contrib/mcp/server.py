"""`quorate mcp`: a Model Context Protocol server, through which an assistant operates the cluster.

Each tool is one operation of the cluster's OpenAPI document. By default the server lists only the
tools in `mcp_tools`; `--all` lists the rest of the API as well. Tools that change something need
`--write`. The cluster checks the permissions of the API key on every call.
"""

import argparse
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple
from urllib.parse import quote

from ...extend import UsageError, command, option, with_client
from .mcp_tools import ARGUMENTS, INSTRUCTIONS, NOT_OFFERED, TOOLS, Tool
lazy from ...clients.client import Client

JSON = "application/json"
COMPONENTS, DEFINITIONS = "#/components/schemas/", "#/$defs/"
ANSWER_CHARACTERS_MAX = 100_000  # A longer response would fill the assistant's context window.


def add(parser: argparse.ArgumentParser) -> None:
    """Adds the options and the handler of `quorate mcp` to the parser."""
    command(parser, run)
    option(parser, "--write", action="store_true", help="also offer tools that change the cluster")
    option(
        parser,
        "--all",
        scope="mcp",
        action="store_true",
        help="list a tool for every API operation, not only the common ones",
    )


def run(args: argparse.Namespace) -> int:
    """Runs `quorate mcp`, which serves on standard input and output until they are closed."""
    try:
        import mcp.server.stdio  # noqa: F401
    except ImportError:
        raise UsageError(
            "the MCP library is not installed: pip install 'quorate-scheduler[mcp]'"
        ) from None
    with_client(args, lambda client: serve(client, writes=args.write, lists_all=args.all))
    return 0


class Operation(NamedTuple):
    """An API operation as a tool. `places` are its path parameters, and `body` says whether it has
    a request body. `is_always_callable`: a client may call it even when it is not listed."""

    name: str
    method: str
    path: str
    summary: str
    places: frozenset[str]
    body: bool
    schema: dict[str, Any]
    is_always_callable: bool = True


def operations(document: Mapping[str, Any], *, writes: bool) -> Iterator[Operation]:
    """Yields the API operations that can be offered as tools, which excludes streams and
    downloads.
    """
    schemas = document["components"]["schemas"]
    for path, methods in document["paths"].items():
        for method, spec in methods.items():
            if not path.startswith("/v1/") or not (method == "get" or writes):
                continue
            responses, name = spec["responses"], spec["operationId"]
            returns_json = "schema" in responses.get("200", {}).get("content", {}).get(JSON, {})
            creates_or_deletes = method != "get" and ("201" in responses or "204" in responses)
            if returns_json or (creates_or_deletes and name not in NOT_OFFERED):
                operation = _operation(method.upper(), path, spec, schemas)
                yield operation._replace(is_always_callable=returns_json or name in TOOLS)


def _operation(
    method: str, path: str, spec: Mapping[str, Any], schemas: Mapping[str, Any]
) -> Operation:
    name = spec["operationId"]
    parameters = [each for each in spec["parameters"] if each["in"] in ("path", "query")]
    properties = {each["name"]: each["schema"] for each in parameters}
    required = [each["name"] for each in parameters if each.get("required")]
    body = spec.get("requestBody")
    if body is not None:
        properties["body"] = body["content"][JSON].get("schema", {})
        required += ["body"] if body.get("required") else []
    if tool := TOOLS.get(name):
        summary, properties = tool.description, _simplified(properties, tool, schemas)
    else:
        summary = f"{spec['summary']}. {' '.join(spec.get('description', '').split())}".strip()
    schema = {"type": "object", "properties": properties, "required": required}
    path_parameters = frozenset(each["name"] for each in parameters if each["in"] == "path")
    return Operation(
        name=name,
        method=method,
        path=path,
        summary=summary,
        places=path_parameters,
        body=body is not None,
        schema=_with_definitions(schema, schemas),
    )


def _simplified(
    properties: Mapping[str, Any], tool: Tool, schemas: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns the argument schemas of a tool that is listed by default, each with a description.

    Rare arguments are left out to keep the schema short, but the cluster still accepts them.
    """

    def described(name: str, schema: Mapping[str, Any]) -> dict[str, Any]:
        text = tool.arguments.get(name) or ARGUMENTS.get(name) or schema.get("description")
        without_pattern = {key: value for key, value in schema.items() if key != "pattern"}
        return {**without_pattern, "description": text} if text else without_pattern

    arguments = {
        name: described(name, schema)
        for name, schema in properties.items()
        if name not in ("body", "consistency")
    }
    if tool.body:
        request = schemas[properties["body"]["$ref"].removeprefix(COMPONENTS)]
        fields = request["properties"]  # A node of another release may lack some fields.
        arguments["body"] = {
            "type": "object",
            "description": "The request.",
            "properties": {n: described(n, fields[n]) for n in tool.body.split() if n in fields},
            "required": request.get("required", []),
        }
    return arguments


def _with_definitions(schema: dict[str, Any], schemas: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the schema with every definition that it refers to."""
    definitions: dict[str, Any] = {}
    pending = [schema]
    while pending:
        for name in _references(pending.pop()):
            if name not in definitions:
                definitions[name] = _rewrite_references(schemas[name])
                pending.append(schemas[name])
    return {**_rewrite_references(schema), "$defs": definitions} if definitions else schema


def _references(schema: Any) -> Iterator[str]:
    if isinstance(schema, dict):
        reference = schema.get("$ref")
        if isinstance(reference, str):
            yield reference.removeprefix(COMPONENTS)
    for value in schema.values() if isinstance(schema, dict) else schema:
        if isinstance(value, dict | list):
            yield from _references(value)


def _rewrite_references(schema: Any) -> Any:
    if isinstance(schema, dict):
        return {name: _rewrite_references(value) for name, value in schema.items()}
    if isinstance(schema, list):
        return [_rewrite_references(value) for value in schema]
    return re.sub(f"^{COMPONENTS}", DEFINITIONS, schema) if isinstance(schema, str) else schema


async def serve(client: Client, *, writes: bool, lists_all: bool = False) -> None:
    """Runs the MCP server until its standard input ends."""
    import msgspec
    from mcp import types
    from mcp.server import Server
    from mcp.server.stdio import stdio_server

    from ... import __version__

    response = await client.transport.request("GET", "/openapi.json")
    operations_by_name = {
        each.name: each for each in operations(msgspec.json.decode(response.body), writes=True)
    }
    names = [name for name in TOOLS if name in operations_by_name]
    names += [name for name in operations_by_name if lists_all and name not in TOOLS]
    tools = [
        types.Tool(
            name=each.name,
            description=each.summary,
            input_schema=each.schema,
            annotations=types.ToolAnnotations(read_only_hint=each.method == "GET"),
        )
        for each in map(operations_by_name.__getitem__, names)
        if writes or each.method == "GET"
    ]

    async def list_tools(context: Any, request: Any) -> types.ListToolsResult:
        return types.ListToolsResult(tools=tools)

    async def call_tool(context: Any, request: types.CallToolRequestParams) -> types.CallToolResult:
        operation = operations_by_name.get(request.name)
        if flags := _missing_flags(operation, writes=writes, lists_all=lists_all):
            text, is_error = f"{request.name} needs `quorate mcp {flags}`. Nothing was done.", True
        else:
            text, is_error = await call_operation(client, operation, request.arguments or {})
        content = [types.TextContent(type="text", text=text)]
        return types.CallToolResult(content=[*content], is_error=is_error)

    server: Server[Any] = Server(
        "quorate",
        version=__version__,
        instructions=INSTRUCTIONS,
        on_list_tools=list_tools,
        on_call_tool=call_tool,
    )
    async with stdio_server() as (read_stream, write_stream):
        await server.run(read_stream, write_stream, server.create_initialization_options())


def _missing_flags(operation: Operation | None, *, writes: bool, lists_all: bool) -> str:
    """Returns the flags that this operation needs, if the server was started without them."""
    if operation is None or operation.method == "GET":
        return ""
    if operation.is_always_callable:
        return "" if writes else "--write"
    return "" if writes and lists_all else "--write --all"


async def call_operation(
    client: Client, operation: Operation | None, arguments: Mapping[str, Any]
) -> tuple[str, bool]:
    """Returns the cluster's response, and whether it is an error."""
    from ...errors import QuorateError
    from ...extend import encode_payload

    if operation is None:
        return "There is no such tool. List the tools to see their names.", True
    # Assistants often send null for an argument that they do not use.
    arguments = {name: value for name, value in arguments.items() if value is not None}
    if problem := _argument_error(operation, arguments):
        return problem, True
    path = operation.path
    for name in operation.places:
        path = path.replace(f"{{{name}}}", quote(str(arguments[name]), safe=""))
    query = {
        name: value for name, value in arguments.items() if name not in {*operation.places, "body"}
    }
    try:
        body = encode_payload(arguments.get("body", {})) if operation.body else None
        response = await client.transport.request(operation.method, path, body, params=query)
    except QuorateError as error:
        return str(error), True
    text = response.body.decode()
    if len(text) > ANSWER_CHARACTERS_MAX:
        return (
            f"{text[:ANSWER_CHARACTERS_MAX]}\n... The response has {len(text)} characters and was "
            "cut off here. Ask for less with `limit`, `preview` or a filter."
        ), False
    return text or "done", False


def _argument_error(operation: Operation, arguments: Mapping[str, Any]) -> str:
    """Returns why these arguments cannot be sent, or an empty string. An argument that the cluster
    would ignore is an error: a filter with a wrong name would silently match everything."""
    for name in sorted(operation.places):
        if name not in arguments:
            return f"{name} is missing. {operation.name} requires it."
        if arguments[name] in ("", ".", "..") or isinstance(arguments[name], dict | list):
            return f"{name} must be one id or name, not {arguments[name]!r}."
    argument_names = [*operation.schema["properties"]]
    accepted = {*argument_names, "consistency", *(["body"] if operation.body else [])}
    if unknown := sorted(arguments.keys() - accepted):
        hint = " Fields of the request go inside `body`." if "body" in argument_names else ""
        return (
            f"{operation.name} has no argument {', '.join(unknown)}. "
            f"Its arguments are: {', '.join(argument_names) or 'none'}.{hint}"
        )
    for name, value in arguments.items():
        items = value if isinstance(value, list) else [value]
        if name != "body" and not all(isinstance(item, str | int | float) for item in items):
            return f"{name} must be a string, a number or a boolean, not {value!r}."
    return ""
