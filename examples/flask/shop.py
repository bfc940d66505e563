"""A shop with an application factory, a fenced nightly digest, and jobguard's web UI under /jobs."""

import os
from datetime import UTC, datetime, timedelta

from celery import Celery, Task, shared_task
from celery.schedules import crontab
from flask import Blueprint, Flask
from flask_migrate import Migrate
from flask_sqlalchemy import SQLAlchemy
from werkzeug.middleware.dispatcher import DispatcherMiddleware

import jobguard
import jobguard_webui
from jobguard.fencing.sqlalchemy import fence, guard_table

db = SQLAlchemy()
# The table of guards belongs to the shop's metadata, so `flask db migrate` creates it, and never drops it.
guard_table(db.metadata)


class Order(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    placed = db.Column(db.DateTime(timezone=True), nullable=False, default=db.func.now())


class Digest(db.Model):
    due = db.Column(db.DateTime(timezone=True), primary_key=True)
    orders = db.Column(db.Integer, nullable=False)


orders = Blueprint("orders", __name__)


@orders.post("/orders")
def place_order():
    order = Order()
    db.session.add(order)
    db.session.commit()
    return {"id": order.id}, 201


@shared_task(name="shop.write_digest", acks_late=True)
def write_digest():
    """Count the orders of the day before the planned time, so a late run or a rerun gets the same result."""
    try:
        run = jobguard.current()
    except jobguard.NotGuarded:
        # jobguard is switched off, or the task was called by hand.
        due = datetime.now(UTC)
    else:
        # This comes first in the transaction. It raises Fenced if a later attempt has been here.
        fence(db.session, "digest", run)
        # A repeat is planned a few microseconds after its original, and must write the same row.
        due = run.nominal_time.replace(microsecond=0)
    count = Order.query.filter(Order.placed >= due - timedelta(days=1), Order.placed < due).count()
    db.session.merge(Digest(due=due, orders=count))
    db.session.commit()


def create_celery(app):
    class InAppContext(Task):
        def __call__(self, *args, **kwargs):
            with app.app_context():
                return self.run(*args, **kwargs)

    celery = Celery("shop", task_cls=InAppContext)
    celery.conf.broker_url = os.environ.get("REDIS_URL", "redis://127.0.0.1:6379/0")
    celery.conf.beat_schedule = {
        "digest": {"task": "shop.write_digest", "schedule": crontab(minute=0, hour=2)}
    }
    celery.set_default()
    return celery


def create_app(database_url=None):
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = database_url or os.environ["DATABASE_URL"]
    db.init_app(app)
    Migrate(app, db)
    app.register_blueprint(orders)
    app.extensions["celery"] = create_celery(app)
    # People sign in with JOBGUARD_WEB_TOKEN. To use your own login instead, pass `user`.
    app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {"/jobs": jobguard_webui.create_app()})
    return app
