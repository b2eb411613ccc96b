"""Flask: a view submits a job after its commit, and each job has its own database session.

pip install flask flask-sqlalchemy
cd examples && flask --app flask_site:site run --port 8090
quorate worker flask_site:app
curl -X POST localhost:8090/users/ann && curl localhost:8090/users/ann
"""

import os
from typing import Any

from flask import Flask
from flask_sqlalchemy import SQLAlchemy

from quorate import Scheduler

site = Flask(__name__)
site.config["SQLALCHEMY_DATABASE_URI"] = os.environ.get("SITE_DATABASE_URL", "sqlite:///site.db")
db: Any = SQLAlchemy(site)

app = Scheduler(name="site")
# Flask-SQLAlchemy opens a session for each application context, and closes it afterwards.
# The context commits nothing, so durable functions may run their steps in it.
app.hooks.job_scope(site.app_context, steps_commit=True)


class User(db.Model):  # type: ignore[misc]
    name = db.Column(db.String(40), primary_key=True)
    greeting = db.Column(db.String(80))


with site.app_context():
    db.create_all()


@app.task
def welcome(name: str) -> None:
    db.session.get(User, name).greeting = f"welcome, {name.title()}"
    db.session.commit()


@site.post("/users/<name>")
def sign_up(name: str) -> tuple[dict[str, str], int]:
    db.session.add(User(name=name))
    welcome.after_commit(db.session).submit_sync(name)  # The job must find the row.
    db.session.commit()
    return {"name": name}, 202


@site.get("/users/<name>")
def show(name: str) -> dict[str, str | None]:
    return {"greeting": db.get_or_404(User, name).greeting}
