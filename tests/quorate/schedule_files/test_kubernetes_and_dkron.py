"""Tests the import of Kubernetes CronJobs and Dkron jobs, in the formats that their tools print."""

import json
from typing import Any

import msgspec
import pytest

from chaos.live.delegated.kubernetes import FakeKubernetes
from quorate import Client, Worker
from quorate.contrib.engines import base
from quorate.contrib.engines.kubernetes.credentials import Access
from quorate.contrib.engines.kubernetes.engine import KubernetesApi, KubernetesEngine
from quorate.contrib.engines.kubernetes.task_payload import KubernetesPayload, build_job_manifest
from quorate.contrib.importers import cron_dialect_translation, dkron, kubernetes
from quorate.contrib.importers.import_plan import (
    ImportEntry,
    PlannedSchedule,
    RefusedEntry,
    UnsupportedEntry,
)
from quorate.contrib.importers.yaml_documents import Document, json_documents, yaml_documents
from quorate.testing import ContextStub, local_node

MANIFEST = """\
apiVersion: v1
kind: Service
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: dump, namespace: shop}
spec:
  schedule: "0 3 */2 * 1"
  timeZone: Europe/Berlin
  concurrencyPolicy: Replace
  startingDeadlineSeconds: 60
  suspend: true
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 300
      template:
        spec:
          securityContext: {runAsUser: 0}
          containers:
          - image: postgres:16
            command: [sh, -c]
            args: ["pg_dump -h $(HOST) > /b/$(date +%F) $$(HOST)"]
            resources: {requests: {cpu: 500m, memory: 1G}}
            env:
            - {name: HOST, value: db}
            - name: PGPASSWORD
              valueFrom: {secretKeyRef: {name: pg, key: pass.word}}
---
kind: List
apiVersion: v1
items:
- kind: CronJob
  metadata: {name: image-only}
  spec: {schedule: "@hourly", jobTemplate: {spec: {template: {spec: {containers: [{image: x}]}}}}}
- kind: CronJob
  metadata: {name: broken}
  spec: {schedule: "@hourly"}
"""


def on_worker(documents: list[Document]) -> list[ImportEntry]:
    return kubernetes.read(documents, timezone="UTC", on_worker=True)


def plans(entries: list[ImportEntry]) -> dict[str, dict[str, Any]]:
    return {each.name: dict(each.body) for each in entries if isinstance(each, PlannedSchedule)}


def refusals(entries: list[ImportEntry]) -> dict[str, str]:
    return {each.name: each.why for each in entries if isinstance(each, RefusedEntry)}


def test_a_cronjob_keeps_its_time_policies_and_environment() -> None:
    pytest.importorskip("yaml")
    entries = on_worker(yaml_documents(MANIFEST))
    assert [each.line for each in entries] == [4, 33, 36]
    assert any("not as 0" in each for each in entries[0].assumptions)  # type: ignore[union-attr]
    body = plans(entries)["shop:dump"]
    # In Kubernetes a star with a step restricts the day, so either day field may match.
    assert (body["schedule"], body["timezone"]) == ("0 3 1-31/2 * 1", "Europe/Berlin")
    assert body["payload"] == {
        "command": ["sh", "-c", "pg_dump -h db > /b/$(date +%F) $(HOST)"],
        "env": {"HOST": "db", "PGPASSWORD": "secret://pg-pass-word"},
    }
    names = ("overlap", "catchup_window_seconds", "paused", "max_retries", "total_timeout_seconds")
    assert [body[name] for name in names] == ["terminate_other", 60.0, True, 2, 300.0]
    assert body["resources"] == {"cpu": 0.5, "memory_mb": 1000.0}
    why = refusals(entries)
    assert "`command`" in why["image-only"]
    assert "not a complete CronJob" in why["broken"]


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"initContainers": [{"name": "a"}]}, "2 containers"),
        ({"envFrom": [{"configMapRef": {"name": "c"}}]}, "kubectl get cronjobs,configmaps"),
        ({"env": [{"name": "IP", "valueFrom": {"fieldRef": {}}}]}, "fieldRef"),
        ({"command": ["sleep", 5]}, "quotes"),
    ],
)
def test_what_a_worker_cannot_give_a_command_is_refused(change: dict[str, Any], why: str) -> None:
    container = {"name": "b", "image": "x", "command": ["y"], **change}
    pod = {"containers": [container], "initContainers": change.get("initContainers")}
    spec = {"schedule": "TZ=Asia/Tokyo @every 1h30m", "jobTemplate": {"spec": {"template": {}}}}
    spec["jobTemplate"]["spec"]["template"] = {"spec": pod}  # type: ignore[index]
    job = {"kind": "CronJob", "metadata": {"name": "j"}, "spec": spec}
    text = json.dumps({"kind": "CronJobList", "apiVersion": "batch/v1", "items": [job]})
    assert why in refusals(on_worker(json_documents(text)))["j"]
    pod["containers"], pod["initContainers"] = [{"command": ["y"]}], None
    found = plans(on_worker(json_documents(json.dumps(job))))["j"]
    assert (found["every_seconds"], found["timezone"]) == (5400.0, "Asia/Tokyo")


def test_values_of_configmaps_and_names_of_secrets_come_along() -> None:
    sources: list[dict[str, Any]] = [
        {"kind": "ConfigMap", "metadata": {"name": "c"}, "data": {"HOST": "db", "a.b": "x"}},
        {"kind": "Secret", "metadata": {"name": "s"}, "data": {"USER": "c2VjcmV0"}},
    ]
    key = {"configMapKeyRef": {"name": "c", "key": "a.b"}}
    container = {
        "command": ["dump", "$(S_USER)@$(HOST)"],
        "envFrom": [{"configMapRef": {"name": "c"}}, {"secretRef": {"name": "s"}, "prefix": "S_"}],
        "env": [{"name": "K", "valueFrom": key}],
        "resources": {"limits": {"nvidia.com/gpu": 1, "cpu": 9}},
    }
    spec = {"template": {"spec": {"containers": [container]}}}
    job = {"kind": "CronJob", "metadata": {"name": "j"}}
    job["spec"] = {"schedule": "@daily", "jobTemplate": {"spec": spec}}  # type: ignore[assignment]

    def entries() -> list[ImportEntry]:
        text = "\n".join(json.dumps(each) for each in [job, *sources])
        return on_worker(json_documents(text))

    body = plans(entries())["j"]
    assert body["payload"]["env"] == {
        "HOST": "db",
        "a.b": "x",
        "S_USER": "secret://s-USER",
        "K": "x",
    }
    assert body["payload"]["command"] == ["dump", "secret://s-USER@db"]
    assert body["resources"] == {"gpu": 1.0}
    container["command"] = ["$(S_USER)_2"]  # would name another secret
    assert "${S_USER}" in refusals(entries())["j"]


def job(name: str, schedule: str = "", **more: Any) -> dict[str, Any]:
    common = {
        "name": name,
        "schedule": schedule,
        "executor": "shell",
        "parent_job": "",
        "tags": None,
    }
    return {**common, "executor_config": {"command": f"echo '{name} x'"}, **more}


WAIT = {"QUORATE_BACKGROUND": "wait"}


def test_jobs_of_dkron_with_children_tags_and_requests() -> None:
    config = {
        "method": "POST", "url": "http://x/", "headers": '["A: b:c"]', "body": "{}",
        "timeout": "5", "expectCode": "200,206", "expectBody": "",
    }  # fmt: skip
    jobs = [
        job("top", "0 ~ 3 * * ?", tags={"role": "web:1"}, retries=2, concurrency="forbid"),
        job("below", parent_job="top", executor_config={"shell": "true", "command": "a | b",
            "env": "A=1,B=2", "timeout": "1h"}),
        job("last", parent_job="below"),
        job("call", "@every 90s", executor="http", executor_config=config, disabled=True),
        job("once", "@at 2030-12-31T23:59:00Z", expires_at="0001-01-01T00:00:00Z"),
        job("hand", "@manually"),
        job("orphan", parent_job="gone"),
        job("queue", "@daily", executor="kafka"),
    ]  # fmt: skip
    documents = json_documents(json.dumps(jobs))
    assert dkron.is_dkron(documents)
    entries = dkron.read(documents, timezone="Asia/Tokyo")
    found = plans(entries)
    assert set(found) == {"top", "call", "once"}
    top = found["top"]
    assert (top["schedule"], top["timezone"]) == ("0 39 3 * * *", "Asia/Tokyo")
    assert (top["requires"], top["max_retries"], top["overlap"]) == ({"role": "web"}, 2, "skip")
    assert top["payload"] == {"command": ["echo", "top x"], "env": WAIT}
    assert top["on_success"]["payload"] == {"command": "a | b", "env": {"A": "1", "B": "2", **WAIT}}
    assert top["on_success"]["timeout_seconds"] == 3600
    assert top["on_success"]["on_success"]["payload"] == {
        "command": ["echo", "last x"],
        "env": WAIT,
    }
    assert found["call"]["payload"] == {
        "url": "http://x/", "method": "POST", "headers": {"A": "b:c"}, "body": "{}",
        "expect_status": [200, 206],
    }  # fmt: skip
    assert (found["call"]["every_seconds"], found["call"]["paused"]) == (90, True)
    assert found["once"]["at"] == ["2030-12-31T23:59:00.000Z"]
    assert refusals(entries).keys() == {"hand", "orphan", "queue"}


def cronjob(pod: dict[str, Any], spec: Any = None, job: Any = None, **metadata: Any) -> Any:
    template = {"metadata": {"labels": {"app": "shop"}}, "spec": pod}
    job_template = {"spec": {"template": template, **(job or {})}}
    return {
        "apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "j", **metadata},
        "spec": {"schedule": "0 3 * * *", "jobTemplate": job_template, **(spec or {})},
    }  # fmt: skip


def read(value: Any) -> list[Any]:
    return kubernetes.read(json_documents(json.dumps(value, indent=1)), timezone="UTC")


POD = {"containers": [{"name": "app", "image": "shop:1"}]}


def test_a_cronjob_runs_as_a_job_with_its_pod_template() -> None:
    limit = {"resourceFieldRef": {"containerName": "app", "resource": "limits.cpu"}}
    env = [
        {"name": "A", "value": "overridden"}, {"name": "CPU", "valueFrom": limit},
        {"name": "A", "value": "pa$$word"},
    ]  # fmt: skip
    container = {
        "name": "app", "image": "shop:1", "args": ["echo $$HOME $(A)"], "env": env,
        "envFrom": [{"secretRef": {"name": "not-in-the-file"}}],
        "volumeMounts": [{"name": "v", "mountPath": "/a"}, {"name": "v", "mountPath": "/b"}],
    }  # fmt: skip
    kept = {
        "initContainers": [{"name": "proxy", "image": "proxy:2", "restartPolicy": "Always"}],
        "volumes": [{"name": "v", "emptyDir": {}}], "serviceAccountName": "batch",
        "nodeSelector": {"disk": "ssd"}, "activeDeadlineSeconds": 60,
    }  # fmt: skip
    pod = {"containers": [container], "restartPolicy": "OnFailure", **kept}
    (entry,) = read(cronjob(pod, namespace="shop"))
    assert (entry.body["name"], entry.body["requires"]) == ("kubernetes", {"namespace": "shop"})
    assert (entry.body["timeout_seconds"], "total_timeout_seconds" in entry.body) == (60, False)
    assert "--kubernetes shop --label namespace=shop" in entry.assumptions[-1]

    payload = msgspec.convert(entry.body["payload"], KubernetesPayload)
    submitted = build_job_manifest(payload, "job-1", {})
    template = submitted["spec"]["template"]
    assert submitted["metadata"]["namespace"] == "shop"
    assert template["metadata"]["labels"]["app"] == "shop"
    assert template["spec"].items() >= {**kept, "restartPolicy": "Never"}.items()
    limit["resourceFieldRef"]["containerName"] = "main"
    assert template["spec"]["containers"] == [{**container, "name": "main", "env": env[1:]}]


@pytest.mark.real
async def test_an_imported_cronjob_runs_through_the_kubernetes_task() -> None:
    code = "import os, sys; print(sys.argv[1], os.environ['P'])"
    container = {
        "name": "app", "image": "python:3.13", "command": ["python", "-c", code],
        "args": ["$${HOME}"], "env": [{"name": "P", "value": "pa$$word"}],
    }  # fmt: skip
    (entry,) = read(cronjob({"containers": [container]}, namespace="shop"))
    payload, context = msgspec.convert(entry.body["payload"], KubernetesPayload), ContextStub("17")
    async with FakeKubernetes().serving() as server:
        api = KubernetesApi(Access(server.url, "shop", lambda: server.token, None))
        await base.run_on_engine(
            context, KubernetesEngine(api, payload, print), None, grace_seconds=1
        )
        await base.wait_removed()
        await api.close()
    assert context.lines == ["${HOME} pa$word"]


def test_only_several_or_special_namespaces_need_a_label() -> None:
    default, shop = cronjob(POD, namespace="default"), cronjob(POD, namespace="shop")
    assert [each.body.get("requires") for each in read(default) + read(cronjob(POD))] == [None] * 2
    labels = [each.body["requires"]["namespace"] for each in read([default, shop])]
    assert labels == ["default", "shop"]


@pytest.mark.parametrize(
    ("value", "why"),
    [
        (cronjob({"containers": POD["containers"] * 2}), "2 containers"),
        (cronjob({**POD, "initContainers": [{"name": "main"}]}), "reserved name"),
        (cronjob({"containers": [{"image": "x", "env": [{"name": "A", "value": 0}]}]}), "quotes"),
        (cronjob({"containers": [{"image": "x", "command": "ls -l"}]}), "list of strings"),
        (cronjob({"containers": []}), "not a complete CronJob"),
        (cronjob(POD, job={"parallelism": 0}), "parallelism is 0"),
        (cronjob(POD, job={"podFailurePolicy": {"rules": []}}), "podFailurePolicy"),
        (cronjob(POD, {"concurrencyPolicy": "Queue"}), "Allow, Forbid, Replace"),
        (cronjob(POD, {"suspend": "false"}), "without quotes"),
        (cronjob(POD, {"schedule": "0 3 * * * *"}), "requires five"),
        ({**cronjob(POD), "kind": "CronWorkflow"}, "only CronJobs"),
        ({**cronjob(POD), "kind": "cronjob"}, "the Kubernetes resource is a 'cronjob'"),
    ],
)
def test_a_cronjob_without_an_equivalent_is_refused_with_its_line(value: Any, why: str) -> None:
    (entry,) = read({"apiVersion": "v1", "kind": "List", "items": [value]})
    assert (entry.line, why in entry.why) == (5, True), entry


def test_a_command_on_a_worker_is_expanded_as_the_kubelet_does() -> None:
    env = [{"name": "P", "value": "pa$$word"}]
    words = ["$$HOME", "echo $${HOME}", "$(P)", "$$(P)", "$$$(P)", "$(no $$)", "$(P", "$"]
    value = cronjob({"containers": [{"image": "x", "command": words, "env": env}]})
    assert plans(on_worker(json_documents(json.dumps(value))))["j"]["payload"] == {
        "command": ["$HOME", "echo ${HOME}", "pa$word", "$(P)", "$pa$word", "$(no $$)", "$(P", "$"],
        "env": {"P": "pa$word"},
    }


def test_helm_output_and_api_lists_are_read() -> None:
    yaml = pytest.importorskip("yaml")
    item = cronjob({"containers": [{"image": "x", "args": ["ARGS"]}]})
    del item["kind"], item["apiVersion"]
    listed = {"apiVersion": "batch/v1", "kind": "CronJobList", "items": [item]}
    assert [each.name for each in read(listed)] == ["j"]
    crd = "kind: CustomResourceDefinition\nspec:\n  enum:\n  - =\n  - =~\n---\n# empty\n---\n"
    text = crd + yaml.safe_dump(listed).replace("- ARGS", "[=, 2027-01-01, 12:30]".rjust(24))
    (entry,) = kubernetes.read(yaml_documents(text), timezone="UTC")
    pod = plans([entry])["j"]["payload"]["manifest"]["spec"]["template"]["spec"]
    assert (entry.line, pod["containers"][0]["args"]) == (11, ["=", "2027-01-01", "12:30"])


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ("0 3 */1 * 1", "0 3 */1 * 1"),  # Mondays
        ("0 3 1 * */1", "0 3 1 * */1"),  # monthly
        ("0 3 */2 * 1", "0 3 1-31/2 * 1"),  # odd days, and Mondays too
        ("0 3 5,* * 1", "0 3 * * 1"),  # A star counts in any position.
        ("0 3 ? * MON", "0 3 * * MON"),
        ("? 3,,4 1 * ?/2", "* 3,4 1 * 0-6/2"),
    ],
)
def test_days_combine_as_in_robfig_cron(theirs: str, ours: str) -> None:
    assert cron_dialect_translation.timing_from_go_cron(theirs, "UTC")["schedule"] == ours


@pytest.mark.parametrize("text", ["0 22-2 * * *", "0 3 L * *", "H 3 * * *", "*/0 * * * *", "@x"])
def test_what_robfig_cron_rejects_is_refused(text: str) -> None:
    with pytest.raises(UnsupportedEntry):
        cron_dialect_translation.timing_from_go_cron(text, "UTC")


def test_clock_changes_and_intervals_follow_the_source() -> None:
    assert cron_dialect_translation.timing_from_go_cron("30 2 * * *", "Europe/Berlin")["dst"] == {
        "gap": "skip",
        "overlap": "both",
    }
    value = cronjob(POD, {"schedule": "@every 24h"}, creationTimestamp="2026-03-01T04:05:06Z")
    later = {**value, "status": {"lastScheduleTime": "2026-07-09T04:05:06Z"}}
    assert read(value)[0].body == read(later)[0].body
    assert read(value)[0].body["anchor"] == "2000-01-01T04:05:06.000Z"
    assert (
        "counts from the import" in read(cronjob(POD, {"schedule": "@every 1h"}))[0].assumptions[0]
    )


def dkron_entries(*jobs: dict[str, Any]) -> list[Any]:
    text = "[\n" + ",\n".join(map(json.dumps, jobs)) + "]"
    return dkron.read(json_documents(text), timezone="UTC")


def test_a_disabled_child_is_left_out_with_its_own_children() -> None:
    jobs = [
        job("top", "@daily", concurrency="Forbid"), job("off", parent_job="top", disabled=True),
        job("below", parent_job="off"),
    ]  # fmt: skip
    (entry,) = dkron_entries(*jobs)
    assert ("on_success" in entry.body, entry.body["overlap"]) == (False, "skip")
    assert any("off is disabled" in note for note in entry.assumptions)
    (entry,) = dkron_entries(*jobs, job("on", parent_job="top"))
    assert entry.body["on_success"]["payload"] == {"command": ["echo", "on x"], "env": WAIT}


def test_dkron_jobs_that_cannot_be_imported_are_named_with_their_lines() -> None:
    entries = dkron_entries(
        job("a", parent_job="b"), job("b", parent_job="a"), job("c", "@daily", concurrency="x"),
        job("d", "@daily"), job("e", parent_job="d", executor="kafka"),
    )  # fmt: skip
    assert [(each.line, each.why[:15]) for each in entries] == [
        (2, "the Dkron job i"), (3, "the Dkron job i"),
        (4, "the Dkron field"), (5, "the Dkron child"),
    ]  # fmt: skip
    assert "field concurrency 'x' is invalid" in entries[2].why


@pytest.mark.parametrize(
    "field", [{"retries": float("inf")}, {"retries": "n/a"}, {"disabled": "false"}]
)
def test_a_dkron_field_of_the_wrong_type_is_named(field: dict[str, Any]) -> None:
    (entry,) = dkron_entries(job("a", "@daily", **field))
    assert entry.why.startswith(f"the Dkron field {next(iter(field))} is ")


def test_input_user_and_time_zone_of_a_dkron_job() -> None:
    config = {"command": "cat $ENV_JOB_NAME", "shell": "true", "payload": "aGk=", "su": "ann:staff"}
    daily, cron = dkron_entries(
        job("a", "@daily", timezone="Asia/Tokyo", executor_config=config),
        job("b", "~ ~ ~ ~ ~ ~", timezone="Asia/Tokyo"),
    )
    assert (daily.body["timezone"], cron.body["timezone"]) == ("UTC", "Asia/Tokyo")
    assert cron.body["schedule"] == "38 38 2 15 3 0"  # The name's hash is ord("b") == 98.
    assert daily.body["requires"] == {"user": "ann"}
    assert daily.body["payload"] == {
        "command": "cat $ENV_JOB_NAME", "stdin": "hi", "env": {"ENV_JOB_NAME": "a", **WAIT},
    }  # fmt: skip


@pytest.mark.real
async def test_a_dkron_command_gets_its_variables_and_awaits_its_programs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("DATABASE_URL", "db")
    monkeypatch.setenv("PRIVATE", "secret")
    config = {"command": "(sleep 0.3; echo eu) & echo ${DATABASE_URL}$PRIVATE", "shell": "true"}
    (entry,) = dkron_entries(job("a", "@daily", executor_config=config))
    assert "mentions DATABASE_URL, PRIVATE" in entry.assumptions[0]
    async with (
        local_node() as url,
        Client(url) as client,
        Worker(nodes=[url], command_env=["DATABASE_URL"], built_in=["command"]),
    ):
        output = await (await client.submit("command", entry.body["payload"])).result()
    assert sorted(output["stdout"].split()) == ["db", "eu"]
    with pytest.raises(ValueError, match="'PRIVATE': set it"):
        Worker(nodes=[url], command_env=["PRIVATE=secret"])
