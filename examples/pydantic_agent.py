"""An agent of Pydantic AI whose model calls and tool calls are steps: a worker that dies pays
nothing twice, and no worker waits while a person decides.

pip install pydantic-ai-slim
quorate dev examples.pydantic_agent:app                                     # in one terminal
quorate submit support --payload '"Where is my money for order 7?"' --wait  # in another
quorate questions list                                                      # in a third
quorate questions answer ID true

`Durability` serves any agent. The model here is a function, so that it runs without a key; put
`Agent("anthropic:...")` or another one in its place.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

from pydantic_ai import (
    Agent,
    DeferredToolRequests,
    DeferredToolResults,
    ModelMessage,
    ModelResponse,
    RunContext,
    TextPart,
    ToolCallPart,
)
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    CallableOperationBackend,
    DurabilityEngineSpec,
    DurableOperationId,
    JournalOperationNamer,
    RoleBasedOperationConfig,
    is_non_retryable,
)
from pydantic_ai.models.function import AgentInfo, FunctionModel

from quorate import Context, NonRetryable, Scheduler, current

_CALLS: ContextVar[Counter[str]] = ContextVar("calls")  # of one run of an agent, by name


class Steps(CallableOperationBackend[None]):
    """Runs what an agent does in the outside world with `ctx.run`."""

    async def execute(
        self,
        *,
        operation_id: DurableOperationId,
        name: str,
        body: Callable[[], Awaitable[object]],
        cache_key: tuple[object, ...],
        config: None,
    ) -> object:
        calls = _CALLS.get()
        calls[name] += 1

        async def step() -> Any:
            try:
                return await body()
            except Exception as error:
                if is_non_retryable(error):
                    raise NonRetryable(str(error)) from error
                raise

        return await current().run((name, calls[name]), step)


class Durability(BaseDurabilityCapability[Any]):
    """`Agent(..., name="support", capabilities=[Durability()])`. A task that runs an agent twice
    puts `with ctx.part("summary"):` around one of them."""

    engine_spec = DurabilityEngineSpec(
        engine_name="Quorate",
        durable_unit_noun="step",
        durable_container_noun="function",
        codec=JSON_CODEC,
    )

    @property
    def in_durable_context(self) -> bool:
        try:
            current()
        except LookupError:
            return False  # a plain call: nothing is saved
        return not self.in_durable_unit

    def get_durable_operation_backend(self) -> Steps:
        config = RoleBasedOperationConfig(model=None, event=None, capability=None, tool=None)
        return Steps(namer=JournalOperationNamer(self.name), config=config)

    async def wrap_run(self, ctx: RunContext[Any], *, handler: Any) -> Any:
        """The calls of each run are counted from one."""
        token = _CALLS.set(Counter())
        try:
            return await super().wrap_run(ctx, handler=handler)
        finally:
            _CALLS.reset(token)


def answer(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    """In place of a model: looks into the order, pays it back, and says what came of it."""
    turn = sum(isinstance(message, ModelResponse) for message in messages) + 1
    print(f"call {turn} of the model is billed")
    if turn == 1:
        return ModelResponse([ToolCallPart("find_order", {"order": 7})])
    if turn == 2:
        return ModelResponse([ToolCallPart("pay_back", {"order": 7})])
    return ModelResponse([TextPart(f"We have looked into it: {messages[-1].parts[-1].content}")])


durability = Durability()
agent = Agent(
    FunctionModel(answer),
    name="support",
    output_type=[str, DeferredToolRequests],
    capabilities=[durability],
)


@agent.tool_plain
async def find_order(order: int) -> str:
    """What an order has cost."""
    return f"order {order} was paid with 240 euros"


@agent.tool_plain(requires_approval=True)
async def pay_back(order: int) -> str:
    """Gives the customer his money back."""
    print(f"the bank pays order {order} back, for {current().step_key}")
    return "240 euros are on their way"


app = Scheduler(name="pydantic-agent")


@app.task(max_retries=5)
async def support(question: str, ctx: Context) -> str:
    run = await agent.run(question)
    while isinstance(run.output, DeferredToolRequests):
        said = {call.tool_call_id: await is_approved(call, ctx) for call in run.output.approvals}
        before = run.all_messages()
        with ctx.part("after", len(before)):
            run = await agent.run(
                message_history=before, deferred_tool_results=DeferredToolResults(approvals=said)
            )
    return run.output


async def is_approved(call: ToolCallPart, ctx: Context) -> bool:
    """A person has two days to say so. Meanwhile nothing of this lies at any worker."""
    question = f"May the agent {call.tool_name} {call.args_as_json_str()}?"
    answer = await ctx.ask(question, bool, timeout="2d", name=("approval", call.tool_call_id))
    return answer is not None and answer.value
