"""The Airflow side of the recipes that span several runs, and so need Airflow's scheduler.

    python dated_dags.py $AIRFLOW_HOME/cases.json RESULTS.json

It starts the scheduler and the API server, and operates them through the REST API.
"""

import json
import os
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path

import httpx
from airflow.sdk import DAG, Asset, get_parsing_context, task
from airflow.sdk.exceptions import AirflowSkipException

HOME = Path(os.environ["AIRFLOW_HOME"])
ENDED = ("success", "failed")


def march(day):
    return datetime(2026, 3, day, tzinfo=UTC)


def until(condition):
    deadline = time.monotonic() + 600
    while time.monotonic() < deadline:
        with suppress(httpx.ConnectError):
            if result := condition():
                return result
        time.sleep(2)
    raise TimeoutError(condition)


class Case:
    """One case with its own DAG. A recipe is the method of that name, in lower case."""

    def __init__(self, number, name, case):
        self.id, self.name, self.case = f"case{number}", name, case
        self.notes, self.repaired = HOME / f"{self.id}.notes", HOME / f"{self.id}.repaired"
        self.api = None

    def declare(self):
        outlets = [Asset(self.id)] if self.name == "Asset" else []
        with DAG(
            self.id,
            schedule="0 0 * * *",
            start_date=march(1),
            end_date=march(5),  # The scheduler itself starts no run.
            default_args={"depends_on_past": self.name == "depends_on_past"},
        ):
            self.step("extract") >> self.step("load", outlets=outlets)
        if outlets:
            with DAG(f"{self.id}-consumer", schedule=outlets):
                self.step("consumer")

    def step(self, name, **options):
        @task(task_id=name, **options)
        def work(dag_run=None):
            day = dag_run.logical_date and dag_run.logical_date.day
            if day == 1 and not self.repaired.exists():
                if self.case[0] == f"{name} failed":
                    raise RuntimeError("planned")
                if self.case[0] == f"{name} skipped":
                    raise AirflowSkipException
            self.note(f"{name} {day or 'without a date'}")

        return work()

    def note(self, text):
        with self.notes.open("a") as file:
            print(text, file=file)

    def call(self, path, **body):
        response = self.api.post(path, json=body) if body else self.api.get(path)
        assert response.is_success, response.text
        return response.json()

    def runs(self, suffix=""):
        return self.call(f"dags/{self.id}{suffix}/dagRuns?order_by=id")["dag_runs"]

    def wait(self):
        until(lambda: all(run["state"] in ENDED for run in self.runs()))

    def start(self, day):
        self.call(
            f"dags/{self.id}/dagRuns", dag_run_id=f"day{day}", logical_date=march(day).isoformat()
        )

    def repair(self, **options):
        self.repaired.touch()
        self.call(f"dags/{self.id}/clearTaskInstances", dag_run_id="day1", dry_run=False, **options)

    def run(self, api):
        self.api = api
        self.notes.touch()
        if self.case[0] != "no run":
            self.start(1)
            self.wait()
            assert (self.runs()[0]["state"] == "failed") == self.case[0].endswith("failed")
        if self.name != "Asset":
            self.notes.write_text("")
        getattr(self, self.name.lower())()
        self.wait()
        return [
            self.notes.read_text().splitlines(),
            all(run["state"] == "success" for run in self.runs()),
        ]

    def clear(self):
        if self.case[1] == "only failed":
            self.repair(only_failed=True)
        else:
            downstream = self.case[1] == "downstream"
            self.repair(task_ids=["extract"], only_failed=False, include_downstream=downstream)

    def backfill(self):
        self.repaired.touch()
        self.call(
            "backfills",
            dag_id=self.id,
            from_date=march(1).isoformat(),
            to_date=march(2).isoformat(),
            reprocess_behavior=self.case[1],
            max_active_runs=1,
        )

    def asset(self):
        if self.call(f"assets/events?source_dag_id={self.id}")["total_entries"]:
            until(lambda: any(run["state"] in ENDED for run in self.runs("-consumer")))

    def depends_on_past(self):
        day = 3 if self.case[0] == "gap" else 2
        self.start(day)
        idle_rounds = set()

        def is_settled():
            """A run is blocked if the scheduler keeps examining it and starts nothing."""
            run = self.runs()[-1]
            tasks = self.call(f"dags/{self.id}/dagRuns/day{day}/taskInstances")["task_instances"]
            idle_rounds.add((run["last_scheduling_decision"], *(t["state"] for t in tasks)))
            if any(each["state"] not in (None, *ENDED) for each in tasks):
                idle_rounds.clear()
            return run["state"] in ENDED or len(idle_rounds) > 5

        until(is_settled)
        if self.runs()[-1]["state"] not in ENDED:
            self.note("waits")
            self.repair(only_failed=True)
            self.wait()
            # Tasks of both dates may now run side by side, so only the blocked date is compared.
            lines = self.notes.read_text().splitlines(keepends=True)
            self.notes.write_text("".join(line for line in lines if not line.endswith(" 1\n")))


def main():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = str(probe.getsockname()[1])
    url, airflow = f"http://127.0.0.1:{port}", [sys.executable, "-m", "airflow"]
    os.environ.update(
        AIRFLOW__API__BASE_URL=url,
        AIRFLOW__API_AUTH__JWT_SECRET=os.urandom(64).hex(),
        AIRFLOW__CORE__EXECUTION_API_SERVER_URL=f"{url}/execution/",
        AIRFLOW__CORE__DAGS_ARE_PAUSED_AT_CREATION="false",
        AIRFLOW__CORE__SIMPLE_AUTH_MANAGER_ALL_ADMINS="true",
        AIRFLOW__CORE__PARALLELISM="2",
        # The defaults are too short for a busy machine.
        AIRFLOW__CORE__DAGBAG_IMPORT_TIMEOUT="300",
        AIRFLOW__WORKERS__EXECUTION_API_TIMEOUT="300",
    )
    subprocess.run([*airflow, "dags", "reserialize"], check=True)
    with ExitStack() as stack:
        for command in (f"api-server -H 127.0.0.1 -p {port}", "scheduler --skip-serve-logs"):
            process = stack.enter_context(subprocess.Popen([*airflow, *command.split()]))
            stack.callback(process.terminate)
        token = until(lambda: httpx.get(f"{url}/auth/token", timeout=120).json()["access_token"])
        headers = {"Authorization": f"Bearer {token}", "Connection": "close"}
        api = stack.enter_context(
            httpx.Client(base_url=f"{url}/api/v2", headers=headers, timeout=120)
        )
        with ThreadPoolExecutor(4) as pool:  # The last cases wait longest, so they start first.
            results = [*pool.map(lambda case: case.run(api), CASES[::-1])][::-1]
    Path(sys.argv[2]).write_text(json.dumps(results))


CASES = [Case(n, *case) for n, case in enumerate(json.loads((HOME / "cases.json").read_text()))]
if __name__ == "__main__":
    main()
else:
    for each in CASES:
        # The process of a task needs only its own DAG.
        if get_parsing_context().dag_id in (None, each.id, f"{each.id}-consumer"):
            each.declare()
