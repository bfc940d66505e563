"""The REST API under /api/v1. It shows what the pages show, as JSON."""

from flask import Blueprint

from jobguard_webui.api import (
    alarms,
    audit,
    cluster,
    config,
    locks,
    openapi,
    runs,
    schedule_version,
    schedules,
    workers,
)

bp = Blueprint("api", __name__, url_prefix=openapi.PREFIX)
for part in (locks, runs, schedules, schedule_version, config, cluster, audit, workers, alarms, openapi):
    bp.register_blueprint(part.bp)
bp.register_blueprint(workers.refusals)
