"""Modelled on Saleor: a product export reports its success or failure through callbacks.

The request is a model with validators and defaults. Version 2 changes the default separator.
"""

from decimal import Decimal
from typing import Self
from uuid import UUID, uuid4

from pydantic import BaseModel, Field, field_validator, model_validator

from quorate import EndedJob
from tests.compare.incidents import OPTIONS, provider, undergo
from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
SEPARATOR = ";" if setting("version", 1) == 1 else ","
TOKEN = setting("token", "first token")


class Export(BaseModel):
    reference: UUID = Field(default_factory=uuid4)
    columns: list[str]
    separator: str = SEPARATOR
    price_min: Decimal | None = None
    file_name: str = ""

    @field_validator("columns")
    @classmethod
    def normalize(cls, columns: list[str]) -> list[str]:
        return sorted({column.lower() for column in columns})

    @model_validator(mode="after")
    def name_file(self) -> Self:
        if not self.file_name:
            self.file_name = "-".join(self.columns) + ".csv"
        return self


@app.task()
async def tell_staff(template: str, job: EndedJob) -> None:
    effect(f"mail {template}", job.status, job.error_type, job.output)


@app.task(on_success=tell_staff.job("ready"), on_failure=tell_staff.job("sorry"), **OPTIONS)
async def export(request: Export) -> str:
    effect("exported", request)
    effect("chosen options", sorted(request.model_dump(exclude_unset=True)))
    await provider()
    return request.file_name


@scenario(
    sender=["model", "name"],
    incident=["dlq_merge", "jobs_change", "deploy", "jobs_clone"],
)
async def products(stage: Stage, sender: str, incident: str) -> None:
    form = {"columns": ["SKU", "Name", "sku"]}
    await stage.start_worker(release="v1")
    await stage.stop_workers()
    if sender == "name":
        job = await stage.client.submit("export", form)
    else:
        job = await export.submit(Export(**form))
    await undergo(stage, incident, job.id, price_min="9.90")


class Destination(BaseModel):
    file_name: str
    reference: UUID = Field(default_factory=uuid4)
    token: str = TOKEN


@app.task(**OPTIONS)
async def upload(destination: Destination) -> None:
    effect("upload", destination.token)
    if destination.token != "new token":
        raise PermissionError("the token has expired")


@scenario(has_reference=[False, True])
async def expired_token(stage: Stage, has_reference: bool) -> None:
    form = {"file_name": "products.csv"}
    if has_reference:
        form["reference"] = str(uuid4())
    job = await upload.submit(form)
    await stage.start_worker()
    await stage.settle()
    await stage.replace_workers({"token": "new token"})
    await stage.command("jobs retry", job.id)
    await stage.settle()
