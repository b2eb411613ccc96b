"""The Airflow side of the recipes. It runs in Airflow's own virtual environment.

    python recipe_dags.py CASES.json RESULTS.json

A case is a recipe's name and the outcomes of its upstream tasks.
"""

import json
import os
import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pendulum
from airflow.providers.standard.operators.bash import BashOperator
from airflow.providers.standard.sensors.filesystem import FileSensor
from airflow.providers.standard.sensors.time_delta import WaitSensor
from airflow.sdk import DAG, TaskGroup, task
from airflow.sdk.exceptions import AirflowSkipException
from airflow.timetables.base import TimeRestriction
from airflow.timetables.interval import CronDataIntervalTimetable

RULES = (
    "all_success", "all_done", "all_failed", "one_success", "one_failed",
    "none_failed_min_one_success",
)  # fmt: skip
HOME = Path(os.environ["AIRFLOW_HOME"])
FIRST_DAY = datetime(2026, 3, 1, tzinfo=UTC)
DAGS = {}


def outcomes():
    return json.loads(os.environ["OUTCOMES"])


def note(value="runs"):
    with (HOME / "notes").open("a") as file:
        print(value, file=file)


def act(outcome):
    if outcome == "skipped":
        raise AirflowSkipException
    if outcome == "failed":
        raise RuntimeError("planned")
    return 1


def upstream(position):
    @task(task_id=f"before{position}")
    def before():
        act("failed" if outcomes()[position] == "upstream_failed" else "")

    @task(task_id=f"step{position}")
    def step():
        return act(outcomes()[position])

    return before() >> step()


def last(name="last", **options):
    return task(task_id=name, **options)(note)


def recipe(name, **options):
    DAGS[name] = DAG(name, start_date=FIRST_DAY, **options)
    return DAGS[name]


for rule in RULES:
    with recipe(rule):
        [upstream(0), upstream(1)] >> last(trigger_rule=rule)()

with recipe("XCom"):
    last()(upstream(0))

with recipe("expand"):

    @task
    def extract():
        return [*range(len(outcomes()))]

    @task
    def rate():
        return 10

    @task
    def transform(item, rate):
        return act(outcomes()[item]) * (item + 1) * rate

    @task
    def second(value):
        return value + 1

    @task
    def load(values):
        note([*values])

    load(second.expand(value=transform.partial(rate=rate()).expand(item=extract())))

with recipe("branch"):

    @task.branch
    def choose():
        act(outcomes()[0])
        return outcomes()[0]

    @task
    def branch(name):
        note(name)
        act(outcomes()[1])

    branches = [branch.override(task_id=name)(name) for name in ("full", "delta")]
    choose() >> branches >> last(trigger_rule="none_failed_min_one_success")()

with recipe("short_circuit"):

    @task.short_circuit
    def check():
        act(outcomes()[0])
        return outcomes()[0] == "true"

    check() >> last()() >> last("always", trigger_rule="all_done")("all_done runs")

with recipe("TaskGroup"):
    with TaskGroup("group") as group:
        upstream(0), upstream(1)
    group >> last()()

with recipe("as_teardown"):

    @task
    def part(position):
        note(("setup", "work", "teardown")[position])
        act(outcomes()[position])

    create = part(0)
    create >> part(1) >> part(2).as_teardown(setups=create)

with recipe("BashOperator"):
    BashOperator(task_id="bash", bash_command="exit {{ dag_run.conf.first }}") >> last()()

with recipe("retries"):

    @task(
        retries=1,
        retry_delay=timedelta(0),
        execution_timeout=timedelta(seconds=20),
        on_failure_callback=lambda context: note("callback"),
    )
    def flaky(ti=None):
        note("attempt")
        outcome = outcomes()[ti.try_number - 1]
        time.sleep(60 * (outcome == "timeout"))
        act(outcome)

    flaky()

with recipe("FileSensor"):
    pattern = f"{HOME}/{{{{ dag_run.conf.first }}}}/*.csv"
    FileSensor(task_id="files", filepath=pattern, timeout=1, poke_interval=1) >> last()()

with recipe("WaitSensor"):
    upstream(0) >> WaitSensor(task_id="wait", time_to_wait=timedelta(seconds=1)) >> last()()


def run_case(number, name, case):
    if name == "data_interval":
        timetable = CronDataIntervalTimetable(case[0], "Europe/Berlin")
        noon = pendulum.parse(f"{case[1]}T12:00", tz="Europe/Berlin")
        limits, interval = TimeRestriction(noon.subtract(days=4), None, catchup=True), None
        while interval is None or interval.end < noon.start_of("day"):
            info = timetable.next_dagrun_info(
                last_automated_data_interval=interval, restriction=limits
            )
            interval = info.data_interval
        return [[f"{each.in_timezone('UTC'):%d %b %H:%M}" for each in interval], True]
    os.environ["OUTCOMES"] = json.dumps(case)
    (HOME / "notes").write_text("")
    day = FIRST_DAY + timedelta(minutes=number)
    run = DAGS[name].test(logical_date=day, run_conf={"first": (*case, "")[0]})
    return [(HOME / "notes").read_text().splitlines(), run.state == "success"]


if __name__ == "__main__":
    cases = json.loads(Path(sys.argv[1]).read_text())
    results = []
    for number, case in enumerate(cases):
        results.append(run_case(number, *case))
        Path(sys.argv[2]).write_text(json.dumps(results))
